#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <zlib.h>

static sem_t batches;
static unsigned char plain[1 << 19], packed[1 << 20];

static void *work(void *unused) {
  for (;;) {
    uLongf size = sizeof packed;
    sem_wait(&batches);
    compress2(packed, &size, plain, sizeof plain, 6);
  }
}

void start(void) {
  pthread_t thread;
  for (size_t n = 0; n < sizeof plain; n++) plain[n] = 'a' + rand() % 8;
  pthread_create(&thread, NULL, work, NULL);
}

void submit(void) { sem_post(&batches); }
