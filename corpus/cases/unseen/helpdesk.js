// The API of a help desk.
const express = require("express");
const { Pool } = require("pg");

const pool = new Pool({ host: "127.0.0.1", port: 8003, user: "postgres" });
const app = express();

app.get("/accounts/:id", async function showAccount(request, response) {
  const { rows } = await pool.query("select * from account where id = $1", [request.params.id]);
  response.json(rows[0]);
});

app.get("/accounts/:id/history", async function showHistory(request, response) {
  const account = await pool.query("select * from account where id = $1", [request.params.id]);
  const tickets = await pool.query(
    "select id, subject, state from ticket where account_id = $1 order by opened desc limit 20",
    [request.params.id],
  );
  response.json({ account: account.rows[0], tickets: tickets.rows });
});

app.get("/tickets/:id", async function showTicket(request, response) {
  const { rows } = await pool.query("select * from ticket where id = $1", [request.params.id]);
  response.json(rows[0]);
});

app.listen(8000, "127.0.0.1");
