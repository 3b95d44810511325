// Inlined functions under several callers, lambdas, templates and recursion.
#include <algorithm>
#include <ctime>
#include <functional>
#include <map>
#include <string>
#include <vector>

namespace {
struct Stock {
  std::map<std::string, long> counts;
  void add(long id) { counts[std::to_string(id % 500)]++; }
};
}  // namespace

template <class Number>
inline Number mix(Number x) {
  for (int i = 0; i < 40; i++) x = (x ^ (x >> 7)) * 2654435761u;
  return x;
}

[[gnu::noinline]] unsigned descend(unsigned x, int depth) {
  if (depth == 0) return mix(x);
  return descend(mix(x), depth - 1) ^ descend(x + 1, depth - 1);
}

[[gnu::noinline]] void repeat(const std::function<void(long)>& job) {
  for (long id = 0; id < 2000; id++) job(id);
}

int main() {
  Stock stock;
  std::vector<unsigned> prices(2000);
  while (clock() < CLOCKS_PER_SEC / 2) {
    repeat([&](long id) { stock.add(id); });
    repeat([&](auto id) { prices[id] = descend(id, 1); });
    repeat([&](long id) { prices[id] = mix(1ul + id); }), repeat([&](long id) { stock.add(-id); });
    std::sort(prices.begin(), prices.end(), [](auto a, auto b) { return a % 97 < b % 97; });
  }
}
