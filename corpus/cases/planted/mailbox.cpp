// One thread occasionally fetches mail, and another sorts it.
#include <atomic>
#include <chrono>
#include <thread>

#include "clocks.hpp"

std::atomic<int> waiting{0};

__attribute__((noinline)) int next_mail() {
  while (waiting.load() == 0) {
  }
  return waiting.exchange(0);
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  std::thread fetcher([&] {
    while (clocks.running()) {
      std::this_thread::sleep_for(std::chrono::milliseconds(20));
      waiting += 3;
    }
    waiting += 1;
  });
  long sorted = 0;
  while (clocks.running()) {
    auto begun = clocks.begin();
    int mails = next_mail();
    clocks.end("next_mail", begun);
    for (long n = 0; n < mails * 100000l; n++) sorted += n % 7;
  }
  fetcher.join();
  clocks.report();
  return sorted == 1;
}
