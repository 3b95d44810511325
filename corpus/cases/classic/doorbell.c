/* Waits on a futex of its own for a bell that nobody rings. */
#include <linux/futex.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int bell;

__attribute__((noinline)) void wait_for_bell(void) {
    struct timespec timeout = {0, 500000000};
    while (!bell) syscall(SYS_futex, &bell, FUTEX_WAIT_PRIVATE, 0, &timeout);
}

int main(void) {
    wait_for_bell();
}
