/* Two threads take two mutexes in opposite orders. */
#include <pthread.h>
#include <stdio.h>

static pthread_mutex_t accounts[2] = {PTHREAD_MUTEX_INITIALIZER, PTHREAD_MUTEX_INITIALIZER};
static pthread_barrier_t both_taken;

static void *transfer(void *from) {
    pthread_mutex_lock(&accounts[(long)from]);
    pthread_barrier_wait(&both_taken);
    pthread_mutex_lock(&accounts[1 - (long)from]); /* locks */
    return NULL;
}

int main(void) {
    pthread_t first, second;
    pthread_barrier_init(&both_taken, NULL, 3);
    pthread_create(&first, NULL, transfer, (void *)0);
    pthread_create(&second, NULL, transfer, (void *)1);
    pthread_barrier_wait(&both_taken);
    puts("ready");
    fflush(stdout);
    pthread_join(first, NULL);
}
