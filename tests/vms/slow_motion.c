/* Slow motion: for the program that loads this, SLOW_MOTION seconds are one.

   An emulated processor is tens of times slower than a real one, but timeouts are written for real
   ones. When a machine's clocks are slower too, it takes itself for a machine of usual speed.
   All machines show the same time: it began to be slow at SLOW_SINCE, in seconds since 1970, and it
   is ahead by the nanoseconds in the file SLOW_AHEAD, which may grow.

   Nothing is included, so that a compiler alone can make it. */

typedef struct { long s, ns; } Time;
typedef struct { long s, us; } MicroTime;

enum { WALL = 0, WALL_COARSE = 5, CPU_OF_PROCESS = 2, CPU_OF_THREAD = 3 };
enum { READ = 0, READABLE = 1, SHARED = 1, PAGE = 4096 };
static const long SECOND = 1000000000;
static const long NAP = 50000000; /* the longest sleep here: time may have gone ahead since */

extern void *dlsym(void *handle, const char *name);
extern char *getenv(const char *name);
extern long atol(const char *text);
extern int open(const char *path, int flags, ...);
extern void *mmap(void *at, unsigned long length, int access, int flags, int file, long offset);

/* The function that this one stands before. */
static void *next(const char *name) { return dlsym((void *)-1, name); }

static long slowness(void) {
  static long known;
  if (!known) known = atol(getenv("SLOW_MOTION"));
  return known;
}

static long since(void) {
  static long known;
  if (!known) known = atol(getenv("SLOW_SINCE")) * SECOND;
  return known;
}

static long ahead(void) {
  static volatile long *known;
  if (!known) known = mmap(0, PAGE, READABLE, SHARED, open(getenv("SLOW_AHEAD"), READ), 0);
  return *known;
}

int clock_gettime(int clock, Time *time) {
  static int (*real)(int, Time *);
  if (!real) real = next("clock_gettime");
  int failed = real(clock, time);
  if (failed || clock == CPU_OF_PROCESS || clock == CPU_OF_THREAD) return failed;
  long began = clock == WALL || clock == WALL_COARSE ? since() : 0;
  long now = began + (time->s * SECOND + time->ns - began) / slowness() + ahead();
  time->s = now / SECOND;
  time->ns = now % SECOND;
  return 0;
}

int gettimeofday(MicroTime *time, void *zone) {
  Time now;
  int failed = clock_gettime(WALL, &now);
  time->s = now.s;
  time->us = now.ns / 1000;
  return failed;
}

/* What the emulator waits with for the next timer of its machine. */
int ppoll(void *files, unsigned long count, const Time *limit, const void *signals) {
  static int (*real)(void *, unsigned long, const Time *, const void *);
  if (!real) real = next("ppoll");
  Time nap = {0, NAP};
  if (limit && limit->s == 0 && limit->ns < NAP / slowness()) nap.ns = limit->ns * slowness();
  return real(files, count, &nap, signals);
}
