// Runs a timer once. After that, it reads its standard input, and spends much time in libuv.
function finished(depth) {
  if (depth) [depth - 1].map(finished);
}

setTimeout(() => {
  console.log("ready");
  process.stdin.on("data", function received() {
    for (let number = 0; number < 2e4; number++);
  });
  finished(4);
}, 50);
