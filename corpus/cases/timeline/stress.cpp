// A stress test that runs for a quarter of a second, and prints the CPU time of its steps.
#include <algorithm>
#include <cstdio>
#include <ctime>
#include <map>
#include <mutex>
#include <random>
#include <string>
#include <thread>
#include <vector>

static double cpu(clockid_t clock = CLOCK_THREAD_CPUTIME_ID) {
  timespec time;
  clock_gettime(clock, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

class SimpleStressTester {
 public:
  void Run(int ops) {
    std::vector<std::thread> threads;
    for (int i = 0; i < 4; i++) {
      threads.emplace_back(&SimpleStressTester::WorkerThread, this, i, ops);
    }
    for (auto &thread : threads) thread.join();
    printf("clocks RandomBlock=%f SortBlock=%f BuildValue=%f total=%f\n", random_seconds_,
           sort_seconds_, build_seconds_, cpu(CLOCK_PROCESS_CPUTIME_ID));
  }

 private:
  std::vector<int> RandomBlock(std::mt19937 &gen) {
    std::uniform_int_distribution<int> dist(0, 1000000);
    std::vector<int> block;
    for (int i = 0; i < 2000; i++) block.push_back(dist(gen));
    return block;
  }

  void SortBlock(std::vector<int> &block) {
    std::sort(block.begin(), block.end());
  }

  std::string BuildValue(const std::vector<int> &block) {
    std::string value;
    for (int i = 0; i < 500; i++) value += "key_" + std::to_string(block[i]);
    return value;
  }

  void WorkerThread(int id, int ops) {
    std::mt19937 gen(id);
    for (int i = 0; i < ops; i++) {
      double started = cpu();
      auto block = RandomBlock(gen);
      double filled = cpu();
      SortBlock(block);
      double sorted = cpu();
      auto value = BuildValue(block);
      double built = cpu();
      std::lock_guard<std::mutex> lock(mutex_);
      store_[i % 100] = value;
      random_seconds_ += filled - started;
      sort_seconds_ += sorted - filled;
      build_seconds_ += built - sorted;
    }
  }

  std::mutex mutex_;
  std::map<int, std::string> store_;
  double random_seconds_ = 0, sort_seconds_ = 0, build_seconds_ = 0;
};

int main(int argc, char **argv) { SimpleStressTester().Run(argc > 1 ? atoi(argv[1]) : 1000); }
