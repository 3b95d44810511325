// Follows a log of payments, and files a compressed receipt for each.
const crypto = require("crypto");
const fs = require("fs/promises");
const { promisify } = require("util");
const gzip = promisify(require("zlib").gzip);

async function file(payment) {
  const text = `Receipt ${payment.id}\n${payment.items.join("\n")}\n`;
  const signature = crypto.createHmac("sha256", "receipts").update(text).digest("hex");
  await fs.appendFile("receipts.gz", await gzip(text + signature));
  await fs.appendFile("filed.log", `${payment.id} ${Date.now() - payment.time}\n`);
}

async function main() {
  const log = await fs.open("payments.log");
  let rest = "";
  for await (const _ of fs.watch("payments.log")) {
    const lines = (rest + (await log.readFile("utf8"))).split("\n");
    rest = lines.pop();
    for (const line of lines) await file(JSON.parse(line));
  }
}

main();
