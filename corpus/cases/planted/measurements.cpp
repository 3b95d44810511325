// Four workers take measurements from a queue as they arrive.
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <thread>
#include <vector>

#include "clocks.hpp"

struct Queue {
  std::mutex mutex;
  std::condition_variable filled;
  std::deque<int> values;
  bool closed = false;
};

int take(Queue &queue) {
  std::unique_lock<std::mutex> lock(queue.mutex);
  queue.filled.wait(lock, [&] { return queue.closed || !queue.values.empty(); });
  if (queue.values.empty()) return -1;
  int value = queue.values.front();
  queue.values.pop_front();
  return value;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  Queue queue;
  std::atomic<long> sum{0};
  std::vector<std::thread> workers;
  for (int n = 0; n < 4; n++)
    workers.emplace_back([&] {
      for (int value; (value = take(queue)) >= 0;) sum += value;
    });
  for (int value = 0; clocks.running(); value = (value + 1) % 1000) {
    {
      std::lock_guard<std::mutex> lock(queue.mutex);
      queue.values.push_back(value);
    }
    queue.filled.notify_one();
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
  }
  {
    std::lock_guard<std::mutex> lock(queue.mutex);
    queue.closed = true;
  }
  queue.filled.notify_all();
  for (auto &worker : workers) worker.join();
  clocks.report();
}
