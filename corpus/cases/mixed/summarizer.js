const { setTimeout: sleep } = require("timers/promises");
const { Client } = require("pg");

async function summarize(database, id) {
  await database.query("begin");
  await database.query("select title from thread where id = $1 for update", [id]);
  const summary = await (await fetch("http://127.0.0.1:8002/v1/summary")).text();
  await database.query("update thread set summary = $2 where id = $1", [id, summary]);
  await database.query("commit");
}

async function main() {
  const database = new Client("postgresql://office:office@127.0.0.1:8003/postgres");
  await database.connect();
  for (;;) {
    await summarize(database, 7);
    await sleep(40);
  }
}

main();
