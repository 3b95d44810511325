// A web server: /login checks a password, everything else is a page.
import crypto from "node:crypto";
import http from "node:http";

const [seconds, port] = process.argv.slice(2).map(Number);
const start = performance.now();
let checking = 0;

function checkPassword(password) {
  const begun = performance.now();
  const hash = crypto.pbkdf2Sync(password, "salt", 400000, 32, "sha256");
  checking += performance.now() - begun;
  return hash[0] >= 0;
}

const server = http.createServer((request, response) => {
  if (request.url === "/login") checkPassword("secret");
  response.end("hello\n");
});
server.listen(port, "127.0.0.1");
setTimeout(() => {
  console.log(`checkPassword ${(checking / 1000).toFixed(1)} s of ${((performance.now() - start) / 1000).toFixed(1)} s`);
  process.exit();
}, seconds * 1000);
