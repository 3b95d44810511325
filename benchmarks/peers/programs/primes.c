/* Counts primes for argv[1] seconds, and then prints the CPU seconds that it has used. */
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static volatile int primes;

static double seconds_of(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

__attribute__((noinline)) void count_primes(int limit) {
    for (int number = 2; number < limit; number++) {
        int divisor = 2;
        while (divisor * divisor <= number && number % divisor) divisor++;
        primes += divisor * divisor > number;
    }
}

int main(int count, char **arguments) {
    double deadline = seconds_of(CLOCK_MONOTONIC) + atof(arguments[1]);
    while (seconds_of(CLOCK_MONOTONIC) < deadline) count_primes(20000);
    printf("own CPU time: %f\n", seconds_of(CLOCK_PROCESS_CPUTIME_ID));
}
