// The web server of tests/bench/autoscaling. It handles one request at a time, in order of arrival, and responds with a random number
// that identifies the process. /wait takes 250 ms, and /cpu takes 10 ms of CPU time. Its argument only marks it in the process table.
//
// It is also a queue: /add?N adds jobs, /take responds with 1 if it has handed one out, /finish completes one, and /unfinished counts the
// jobs that wait or are in progress. With QUEUE, which is the address of such a queue, it works on its jobs for JOB_S seconds each instead.
// Before it listens, it uses START_CPU_MS of CPU time and waits for START_S seconds. With FORK, each request has its own process, and
// /second takes that long.

#include <arpa/inet.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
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

static void use_cpu(long milliseconds) {
    long end = cpu_time_us() + 1000 * milliseconds;
    while (cpu_time_us() < end) continue;
}

// Returns the response to a request for the queue, or -1 for any other.
static int serve_queue(const char *request) {
    static int waiting, unfinished;
    int added;
    if (sscanf(request, "GET /add?%d ", &added) == 1) {
        waiting += added;
        return unfinished += added;
    }
    if (strncmp(request, "GET /take ", 10) == 0) return waiting > 0 && waiting--;
    if (strncmp(request, "GET /finish ", 12) == 0) return --unfinished;
    return strncmp(request, "GET /unfinished ", 16) == 0 ? unfinished : -1;
}

// Returns the number in the queue's response, or 0 if there is none.
static int ask_queue(const char *queue, const char *path) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(80), .sin_addr.s_addr = inet_addr(queue)};
    char response[256] = "";
    int server = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(server, (struct sockaddr *)&address, sizeof address) == 0) {
        dprintf(server, "GET %s HTTP/1.0\r\n\r\n", path);
        recv(server, response, sizeof response - 1, MSG_WAITALL);
    }
    close(server);
    const char *body = strstr(response, "\r\n\r\n");
    return body ? atoi(body) : 0;
}

static void work(const char *queue, int job_seconds) {
    for (;;) {
        if (ask_queue(queue, "/take")) {
            sleep(job_seconds);
            ask_queue(queue, "/finish");
        } else {
            usleep(200000);
        }
    }
}

static void serve(int client, unsigned identity) {
    char request[4096] = "";
    if (read(client, request, sizeof request - 1) <= 0) return;
    // More input is the end of the connection: the client has given up.
    struct pollfd closed = {.fd = client, .events = POLLIN};
    if (poll(&closed, 1, 0) > 0) return;
    if (strncmp(request, "GET /wait ", 10) == 0) usleep(250000);
    if (strncmp(request, "GET /second ", 12) == 0) sleep(1);
    if (strncmp(request, "GET /cpu ", 9) == 0) use_cpu(10);
    int number = serve_queue(request);
    const char *head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 8\r\n\r\n";
    dprintf(client, number < 0 ? "%s%08x" : "%s%8u", head, number < 0 ? identity : (unsigned)number);
}

int main(int argc, char **argv) {
    signal(SIGTERM, stop);
    signal(SIGPIPE, SIG_IGN);
    if (getenv("QUEUE") && getenv("JOB_S")) work(getenv("QUEUE"), atoi(getenv("JOB_S")));
    if (getenv("START_CPU_MS")) use_cpu(atol(getenv("START_CPU_MS")));
    if (getenv("START_S")) sleep(atoi(getenv("START_S")));
    signal(SIGCHLD, SIG_IGN);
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
        if (!getenv("FORK")) {
            serve(client, identity);
        } else if (fork() == 0) {
            // Without the mark, the process does not count as a replica.
            argv[argc - 1][0] = '-';
            serve(client, identity);
            _exit(0);
        }
        close(client);
    }
}
