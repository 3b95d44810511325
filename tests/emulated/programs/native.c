/* Computes and sleeps in turns, while a second thread waits for a lock. */
#include <pthread.h>
#include <stdio.h>
#include <unistd.h>

#define FUNCTION __attribute__((noinline)) void
#define NO_TAIL_CALL __asm__ volatile("")

static pthread_mutex_t held = PTHREAD_MUTEX_INITIALIZER;
static volatile unsigned long sink;

FUNCTION compute(void) {
    for (unsigned long i = 0; i < 4000000; i++) sink += i * i; /* computes */
}

FUNCTION rest(void) {
    usleep(20000); /* rests */
    NO_TAIL_CALL;
}

FUNCTION work(void) {
    /* Its frame pointer is saved below these, far from the end of its frame. */
    volatile char locals[200] = {0};
    compute();
    rest();
    sink += locals[0];
}

FUNCTION lock(void) {
    volatile char locals[200] = {0};
    pthread_mutex_lock(&held); /* locks */
    sink += locals[0];
}

static void *contend(void *unused) {
    lock();
    return unused;
}

int main(void) {
    pthread_t thread;
    pthread_mutex_lock(&held);
    pthread_create(&thread, NULL, contend, NULL);
    puts("ready");
    fflush(stdout);
    for (;;) work();
}
