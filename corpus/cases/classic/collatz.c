/* Looks for the longest Collatz sequence. */
#include <stdio.h>

int main(void) {
    int longest = 0;
    for (unsigned long start = 1; start < 1000000000; start++) {
        int steps = 0;
        for (unsigned long n = start; n != 1; steps++) n = n % 2 ? 3 * n + 1 : n / 2;
        if (steps > longest) longest = steps;
    }
    printf("%d\n", longest);
}
