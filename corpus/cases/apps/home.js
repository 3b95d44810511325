const express = require("express");

const PARTS = ["profile", "orders", "offers", "messages", "news"];
const load = async (part) => (await fetch(`http://10.213.7.2/v1/${part}`)).json();

async function homePage(request, response) {
  const parts = [];
  for (const part of PARTS) parts.push(await load(part));
  response.json(parts);
}

const version = (request, response) => response.json({ version: 1 });

express().get("/home", homePage).get("/version", version).listen(8000, "127.0.0.1");
