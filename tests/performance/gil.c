/* Measures how a CPython process uses the GIL. gil.py builds it and preloads it.
 *
 * CPython has no hook for that, but it signals one condition variable of `_gil_runtime_state` when
 * it has taken the GIL, and another when it drops it. The time is the thread's CPU time, so waiting
 * for a core does not count. The GIL's own mutex is held during both signals, and guards the sums.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <time.h>

struct gil { pthread_cond_t dropped; pthread_mutex_t mutex; pthread_cond_t taken; };
struct account { int64_t takes, nanoseconds; };

struct account *gil_accounts;
static thread_local int current;
static thread_local int64_t held_since;

static int64_t cpu_time() {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * INT64_C(1'000'000'000) + now.tv_nsec;
}

/* Books the time so far, and selects the account for this thread's further use of the GIL. */
void gil_charge(int next) {
    int64_t now = cpu_time();
    if (gil_accounts) gil_accounts[current].nanoseconds += now - held_since;
    held_since = now;
    current = next;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*forward)(pthread_cond_t *);
    static struct gil *gil;
    if (!gil) { /* The interpreter takes the GIL before it signals anything else. */
        gil = (struct gil *)((char *)condition - offsetof(struct gil, taken));
        forward = dlsym(RTLD_NEXT, "pthread_cond_signal");
    }
    if (condition == &gil->taken) {
        held_since = cpu_time();
        if (gil_accounts) gil_accounts[current].takes++;
    } else if (condition == &gil->dropped) {
        gil_charge(current);
    }
    return forward(condition);
}
