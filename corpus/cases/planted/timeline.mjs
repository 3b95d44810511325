// Groups events by day for a timeline.
const seconds = Number(process.argv[2]);
const start = performance.now();
let grouping = 0;

function makeEvents(count) {
  return Array.from({ length: count }, (_, n) => ({ day: `day ${n % 900}`, title: `event ${n}` }));
}

function groupByDay(events) {
  return events.reduce((days, event) => ({ ...days, [event.day]: [...(days[event.day] ?? []), event] }), {});
}

while (performance.now() - start < seconds * 1000) {
  const events = makeEvents(3000);
  const begun = performance.now();
  groupByDay(events);
  grouping += performance.now() - begun;
}
console.log(`groupByDay ${(grouping / 1000).toFixed(1)} s of ${((performance.now() - start) / 1000).toFixed(1)} s`);
