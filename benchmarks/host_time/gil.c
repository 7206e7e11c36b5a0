// Measures the CPU time for which each thread holds the GIL. Load it with LD_PRELOAD.
//
// CPython signals one condition variable when a thread drops the GIL, and another when a thread
// has taken it. Unlike a thread that samples the GIL, this is not misled by a busy machine.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <time.h>
#include <unistd.h>

enum { MAX_HOLDS = 1 << 22 };
struct hold { long thread, nanoseconds, emulated; } holds[MAX_HOLDS];
int hold_count;

static pthread_cond_t *dropped, *taken;
static __thread pthread_cond_t *signalled;
static __thread long thread, is_training, emulator_depth, since, spent[2];

static void read_clock(void) {
  struct timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  long now = time.tv_sec * 1000000000 + time.tv_nsec;
  if (since) spent[emulator_depth > 0] += now - since;
  since = now;
}

int pthread_cond_signal(pthread_cond_t *condition) {
  static int (*next)(pthread_cond_t *);
  if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");
  if (!next) next = dlsym(RTLD_NEXT, "pthread_cond_signal");
  signalled = condition;
  if (condition == dropped && !is_training) {
    read_clock();
    if (!thread) thread = gettid();
    // The GIL's own mutex is still locked.
    if (hold_count < MAX_HOLDS) holds[hold_count++] = (struct hold){thread, spent[0], spent[1]};
    since = spent[0] = spent[1] = 0;
  }
  int result = next(condition);
  if (condition == taken && !is_training) read_clock();
  return result;
}

// Starts to measure all threads but the caller's.
void start(void *(*drop_gil)(void), void (*take_gil)(void *)) {
  is_training = 1;
  void *state = drop_gil();
  pthread_cond_t *first = signalled;
  take_gil(state);
  dropped = first, taken = signalled;
}

void enter_emulator(void) { read_clock(), emulator_depth++; }
void leave_emulator(void) { read_clock(), emulator_depth--; }
