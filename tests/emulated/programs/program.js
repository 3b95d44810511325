// Computes and sleeps in turns.
let total = 0;

function compute() { // computes
  for (let number = 0; number < 2e6; number++) total = (total + number * number) % 1000003;
}

function work() {
  compute();
  setTimeout(work, 20);
}

console.log("ready");
work();
