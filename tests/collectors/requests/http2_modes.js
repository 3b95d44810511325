// "serve PORT" runs a server of cleartext HTTP/2 whose paths answer in different ways. "PATH PORT"
// requests the path for each line of its input, and prints whether that succeeded.
const http2 = require("http2");
const readline = require("readline");

const [mode, port] = process.argv.slice(2);

function serve() {
  const [waiting, sockets] = [[], []];
  setInterval(() => waiting.splice(0).forEach((stream) => answer(stream, 200)), 250);
  const answer = (stream, status) => {
    stream.respond({ ":status": status });
    stream.end("a");
  };
  const server = http2.createServer().on("stream", (stream, { ":path": path }) => {
    stream.on("error", () => {});
    if (path === "/batches") {
      waiting.push(stream);
    } else if (path === "/nagle") {
      sockets.forEach((socket) => socket.setNoDelay(false));
      stream.respond({ ":status": 200 });
      setTimeout(() => stream.end("a"), 2);
    } else if (path === "/late") {
      stream.respond({ ":status": 200 });
      stream.write("a");
      setTimeout(() => stream.destroy(new Error()), 30);
    } else {
      setTimeout(answer, 30, stream, path === "/early" ? 500 : 200);
    }
  });
  server.on("connection", (socket) => sockets.push(socket));
  server.listen(port, "127.0.0.1", () => console.log());
}

function call() {
  const session = http2.connect(`http://127.0.0.1:${port}`);
  readline.createInterface({ input: process.stdin }).on("line", () => {
    let hasSucceeded = false;
    session
      .request({ ":path": mode })
      .on("response", (headers) => (hasSucceeded = headers[":status"] === 200))
      .on("error", () => (hasSucceeded = false))
      .on("close", () => console.log(hasSucceeded))
      .resume();
  });
}

mode === "serve" ? serve() : call();
