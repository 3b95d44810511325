/* Computes forever. */
#include <stdio.h>

__attribute__((noipa)) unsigned long compute(unsigned long sum) {
    for (unsigned long i = 0; i < 4000000; i++) sum = (sum * 31 + i) ^ (sum >> 7); /* computes */
    return sum;
}

int main(void) {
    puts("ready");
    fflush(stdout);
    for (unsigned long sum = 0;;) sum = compute(sum);
}
