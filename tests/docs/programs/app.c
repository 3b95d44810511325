/* The ./app of the examples, and the program in their perf.data. It uses half a second of CPU time. */
#include <stdlib.h>
#include <time.h>

static volatile long sum;

__attribute__((noinline)) static void build(void) {
    for (int i = 0; i < 100000; i++) {
        void *volatile block = malloc(2000);
        free(block);
    }
}

__attribute__((noinline)) static void render(void) {
    for (int i = 0; i < 1000000; i++) sum += i;
}

int main(void) {
    while (clock() < CLOCKS_PER_SEC / 2) {
        build();
        render();
    }
}
