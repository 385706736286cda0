// The web server of tests/bench/autoscaling. It handles one request at a time, in order of arrival, and responds with a random number
// that identifies the process. /wait takes 250 ms, and /cpu takes 10 ms of CPU time. Its argument only marks it in the process table.

#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

static void stop(int number) {
    (void)number;
    _exit(0);
}

static long cpu_time_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void serve(int client, unsigned identity) {
    char request[4096] = "";
    if (read(client, request, sizeof request - 1) <= 0) return;
    // More input is the end of the connection: the client has given up.
    struct pollfd closed = {.fd = client, .events = POLLIN};
    if (poll(&closed, 1, 0) > 0) return;
    if (strncmp(request, "GET /wait ", 10) == 0) usleep(250000);
    if (strncmp(request, "GET /cpu ", 9) == 0) {
        long end = cpu_time_us() + 10000;
        while (cpu_time_us() < end) continue;
    }
    dprintf(client, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 8\r\n\r\n%08x", identity);
}

int main(void) {
    signal(SIGTERM, stop);
    signal(SIGPIPE, SIG_IGN);
    unsigned identity;
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(80)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (getrandom(&identity, sizeof identity, 0) < 0 || bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1024)) {
        perror("worker");
        return 1;
    }
    for (;;) {
        int client = accept(listener, NULL, NULL);
        if (client < 0) continue;
        serve(client, identity);
        close(client);
    }
}
