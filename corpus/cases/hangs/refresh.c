// refresh holds the mutex while it waits for a file that never appears. Three lookups queue.
#include <pthread.h>
#include <unistd.h>

pthread_mutex_t cache = PTHREAD_MUTEX_INITIALIZER;

__attribute__((noinline)) void *refresh(void *unused) {
    pthread_mutex_lock(&cache);
    while (access("/nonexistent/rates", R_OK)) usleep(300000);
    pthread_mutex_unlock(&cache);
    return unused;
}

__attribute__((noinline)) void *lookup(void *unused) {
    usleep(100000);
    pthread_mutex_lock(&cache);
    pthread_mutex_unlock(&cache);
    return unused;
}

int main(void) {
    pthread_t threads[4];
    for (int i = 0; i < 4; i++) pthread_create(&threads[i], 0, i ? lookup : refresh, 0);
    for (int i = 0; i < 4; i++) pthread_join(threads[i], 0);
}
