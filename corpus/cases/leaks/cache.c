/* cache_put keeps what it allocates. render touches far more memory, and frees it. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

void *volatile sink;

__attribute__((noinline)) void cache_put(void) {
    for (int i = 0; i < 2000; i++)
        sink = memset(malloc(400), 1, 400);
}

__attribute__((noinline)) void render(void) {
    sink = memset(malloc(40 << 20), 2, 40 << 20);
    free(sink);
}

int main(void) {
    for (int round = 0; round < 700; round++) {
        cache_put();
        render();
        usleep(70000);
    }
}
