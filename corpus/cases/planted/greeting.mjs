// A web server that returns a greeting.
import http from "node:http";

const [seconds, port] = process.argv.slice(2).map(Number);
const server = http.createServer((request, response) => {
  response.end(JSON.stringify({ hello: request.url }));
});
server.listen(port, "127.0.0.1");
setTimeout(() => {
  console.log(`CPU ${(process.cpuUsage().user / 1e6).toFixed(1)} s of ${seconds} s`);
  process.exit();
}, seconds * 1000);
