// Writes a patch between two files.
const fs = require("fs");
const { createPatch } = require("diff");

const [before, after, target] = process.argv.slice(2);
const read = (path) => fs.readFileSync(path, "utf8");
fs.writeFileSync(target, createPatch(after, read(before), read(after)));
