const express = require("express");
const { Pool } = require("pg");

const pool = new Pool({
  connectionString: "postgresql://office:office@127.0.0.1:8003/postgres",
  max: 30,
  idleTimeoutMillis: 0,
});

async function markRead(request, response) {
  await pool.query("update thread set read_at = now() where id = $1", [request.params.id]);
  response.json({ read: true });
}

async function showThread(request, response) {
  const { rows } = await pool.query("select * from thread where id = $1", [request.params.id]);
  response.json(rows[0]);
}

async function listThreads(request, response) {
  const { rows } = await pool.query("select id, title from thread order by id desc limit 50");
  response.json(rows);
}

async function main() {
  const clients = await Promise.all(Array.from({ length: 12 }, () => pool.connect()));
  for (const client of clients) client.release();
  express()
    .get("/threads", listThreads)
    .get("/threads/:id", showThread)
    .get("/threads/:id/read", markRead)
    .listen(8000, "127.0.0.1");
}

main();
