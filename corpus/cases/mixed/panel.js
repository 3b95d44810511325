const { execSync } = require("child_process");
const express = require("express");

const output = (command) => execSync(command, { encoding: "utf8" }).trim();

function systemStatus(request, response) {
  response.json({
    processes: output("ps -eo pid,rss,comm"),
    workers: output("pgrep -c node"),
    disk: output("df -k ."),
  });
}

function showSession(request, response) {
  response.json({ id: request.params.id, state: "open" });
}

express().get("/api/system", systemStatus).get("/api/sessions/:id", showSession).listen(8000, "127.0.0.1");
