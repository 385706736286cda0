/* A preloaded library that lets a program under Valgrind start its own binary. There, /proc/self/exe is the tool instead. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <spawn.h>
#include <string.h>
#include <unistd.h>

/* PROGRAM is defined by the compiler's command line. */
static const char *resolve(const char *file) { return strcmp(file, "/proc/self/exe") == 0 ? PROGRAM : file; }

static __typeof__(execvp) *next_execvp;
static __typeof__(posix_spawnp) *next_posix_spawnp;

/* dlsym takes a lock, so it must not be called between fork and exec. */
__attribute__((constructor)) static void find_originals(void) {
    next_execvp = dlsym(RTLD_NEXT, "execvp");
    next_posix_spawnp = dlsym(RTLD_NEXT, "posix_spawnp");
}

/* These are the two functions with which Rust's standard library starts a program. */

int execvp(const char *file, char *const arguments[]) { return next_execvp(resolve(file), arguments); }

int posix_spawnp(pid_t *pid, const char *file, const posix_spawn_file_actions_t *actions, const posix_spawnattr_t *attributes,
                 char *const arguments[], char *const environment[]) {
    return next_posix_spawnp(pid, resolve(file), actions, attributes, arguments, environment);
}
