// Counts page visitors, with one thread per site.
#include <atomic>
#include <thread>
#include <vector>

#include "clocks.hpp"

struct Site {
  std::atomic<long> visitors{0};
};

__attribute__((noinline)) void count(Site &site) {
  for (int n = 0; n < 100000; n++) site.visitors.fetch_add(1, std::memory_order_relaxed);
}

__attribute__((noinline)) long page_sizes(long seed) {
  for (int n = 0; n < 100000; n++) seed = seed * 1103515245 + 12345;
  return seed;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  std::vector<Site> sites(2);
  std::vector<std::thread> threads;
  for (int n = 0; n < 2; n++)
    threads.emplace_back([&, n] {
      volatile long size = n;
      while (clocks.running()) {
        auto begun = clocks.begin();
        count(sites[n]);
        clocks.end("count", begun);
        size = page_sizes(size);
      }
    });
  for (auto &thread : threads) thread.join();
  clocks.report();
  printf("%.0f million visitors\n", (sites[0].visitors + sites[1].visitors) / 1e6);
}
