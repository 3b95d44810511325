// Suggests the product whose name is closest to a misspelled one.
const http = require("node:http");

const names = Array.from({ length: 6000 }, (_, i) => `product ${(i * 7919) % 100000} of the catalog`);

function editDistance(a, b) {
  let previous = Array.from({ length: b.length + 1 }, (_, i) => i);
  for (let i = 1; i <= a.length; i++) {
    const row = [i];
    for (let j = 1; j <= b.length; j++) {
      const cost = a[i - 1] === b[j - 1] ? 0 : 1;
      row[j] = Math.min(previous[j] + 1, row[j - 1] + 1, previous[j - 1] + cost);
    }
    previous = row;
  }
  return previous[b.length];
}

function suggest(query) {
  const distances = names.map((name) => editDistance(query, name));
  return names[distances.indexOf(Math.min(...distances))];
}

http
  .createServer((request, response) => {
    response.end(suggest(`prodcut ${request.url.slice(-4)} of the catalgo`));
  })
  .listen(8000, "127.0.0.1");
