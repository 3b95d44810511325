// Timers for the test programs: how long to run, and how long each part took.
#pragma once
#include <time.h>

#include <cstdio>
#include <cstdlib>
#include <map>
#include <mutex>
#include <string>

class Clocks {
 public:
  struct Moment {
    double wall, cpu;
  };

  explicit Clocks(const char *seconds) : start_(now(CLOCK_MONOTONIC)), end_(start_ + atof(seconds)) {}
  bool running() const { return now(CLOCK_MONOTONIC) < end_; }
  Moment begin() const { return {now(CLOCK_MONOTONIC), now(CLOCK_THREAD_CPUTIME_ID)}; }

  void end(const char *part, Moment begun) {
    Moment at = begin();
    std::lock_guard<std::mutex> guard(mutex_);
    parts_[part].wall += at.wall - begun.wall;
    parts_[part].cpu += at.cpu - begun.cpu;
  }

  void report() {
    for (auto &[name, took] : parts_) printf("%s %.1f s (CPU %.1f), ", name.c_str(), took.wall, took.cpu);
    printf("of %.1f s (CPU %.1f)\n", now(CLOCK_MONOTONIC) - start_, now(CLOCK_PROCESS_CPUTIME_ID));
  }

 private:
  static double now(clockid_t clock) {
    timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec * 1e-9;
  }
  double start_, end_;
  std::mutex mutex_;
  std::map<std::string, Moment> parts_;
};
