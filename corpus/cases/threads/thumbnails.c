// A supervisor of three idle workers. Every three seconds, one ends with a signal and is replaced.
#include <signal.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

static void start_worker(int seconds, int signal) {
  if (fork() == 0) {
    sleep(seconds);
    raise(signal);
    _exit(0);
  }
}

int main(int count, char **arguments) {
  setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
  start_worker(60, SIGTERM);
  start_worker(60, SIGTERM);
  for (int round = 0; round < 20; round++) {
    start_worker(3, atoi(arguments[1 + round % (count - 1)]));
    while (waitpid(-1, NULL, WNOHANG) == 0) usleep(200000);
  }
}
