// Counts prime numbers.
function isPrime(number) {
  for (let divisor = 2; divisor < number; divisor++) {
    if (number % divisor === 0) return false;
  }
  return true;
}

let count = 0;
for (let number = 2; number < 5e6; number++) count += isPrime(number);
console.log(count);
