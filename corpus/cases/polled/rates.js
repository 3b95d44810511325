// A partner's API, which takes 300 ms to answer.
require("node:http")
  .createServer((request, response) => setTimeout(() => response.end("4.95\n"), 300))
  .listen(8002, "127.0.0.1");
