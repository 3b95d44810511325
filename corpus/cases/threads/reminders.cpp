// A daemon with a fiber. Its scheduler has timers of whole milliseconds, and replaces usleep.
#include <poll.h>
#include <ucontext.h>
#include <unistd.h>

#include <cstdlib>
#include <functional>

ucontext_t scheduler, fiber;
std::function<void()> task;
int timer_milliseconds;
long checks;

extern "C" int usleep(useconds_t microseconds) {
  timer_milliseconds = microseconds / 1000;
  return swapcontext(&fiber, &scheduler);
}

void CheckReminders(int interval) {
  while (true) {
    checks++;
    usleep(interval);
  }
}

void RunTask() { task(); }

int main(int, char **arguments) {
  alarm(60);
  static char stack[1 << 16];
  task = std::bind(CheckReminders, atoi(arguments[1]));
  getcontext(&fiber);
  fiber.uc_stack = {stack, 0, sizeof stack};
  makecontext(&fiber, RunTask, 0);
  while (true) {
    swapcontext(&scheduler, &fiber);
    poll(nullptr, 0, timer_milliseconds);
  }
}
