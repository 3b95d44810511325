// A server of cleartext HTTP/2, or with a port as its argument, a client of that server.
const http2 = require("http2");
const readline = require("readline");

function serve() {
  let held;
  const server = http2.createServer((request, response) => {
    request.resume();
    if (request.url === "/held") {
      held = response;
    } else if (request.url === "/release") {
      held.end("a");
      response.end("a");
    } else {
      response.statusCode = request.url === "/fail" ? 500 : 200;
      response.end(Buffer.alloc(300_000, 1));
    }
  });
  server.listen(0, "127.0.0.1", () => console.log(`("127.0.0.1", ${server.address().port})`));
}

// Requests the path on each line of its input, and prints it once it has the response.
function call(port) {
  let session;
  readline.createInterface({ input: process.stdin }).on("line", (path) => {
    session ??= http2.connect(`http://127.0.0.1:${port}`);
    session.request({ ":path": path }).resume().on("end", () => console.log(path));
  });
}

process.argv[2] ? call(process.argv[2]) : serve();
