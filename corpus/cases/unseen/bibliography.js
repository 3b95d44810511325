// Converts a YAML file to JSON.
const fs = require("fs");
const YAML = require("yaml");

const [source, target] = process.argv.slice(2);
fs.writeFileSync(target, JSON.stringify(YAML.parse(fs.readFileSync(source, "utf8"))));
