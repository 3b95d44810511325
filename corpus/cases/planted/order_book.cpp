// Four threads put orders into one book.
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "clocks.hpp"

struct Book {
  std::mutex mutex;
  std::map<std::string, long> orders;

  void add(long number) {
    std::lock_guard<std::mutex> guard(mutex);
    std::string key = "order " + std::to_string(number % 5000);
    for (int field = 0; field < 20; field++) orders[key + std::to_string(field)] += number;
  }
};

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  Book book;
  std::vector<std::thread> threads;
  for (int n = 0; n < 4; n++)
    threads.emplace_back([&, n] {
      for (long number = n; clocks.running();) {
        auto begun = clocks.begin();
        for (long last = number + 4000; number < last; number += 4) book.add(number);
        clocks.end("add", begun);
      }
    });
  for (auto &thread : threads) thread.join();
  clocks.report();
}
