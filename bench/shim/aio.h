/*
 * Emulates Linux asynchronous I/O (io_setup .. io_submit through syscall(2)) with threads that call fdatasync, so that
 * a shim around fdatasync also intercepts flushes that kernel workers would perform. There is one thread per concurrent
 * flush; the threads are invisible to the interpreter and never exit. Operations other than flushes are rejected.
 */
#ifndef SEALOG_SHIM_AIO_H
#define SEALOG_SHIM_AIO_H

#include <errno.h>
#include <linux/aio_abi.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "real.h"

struct aio_flush {
    uint64_t data;
    int fd, told;
    long result;
    struct aio_flush *next;
};

long syscall(long number, ...);

static pthread_mutex_t aio_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t aio_ended = PTHREAD_COND_INITIALIZER;
static struct aio_flush *aio_first, **aio_last = &aio_first;
static long aio_running;
static pthread_cond_t aio_asked = PTHREAD_COND_INITIALIZER;
static struct aio_flush *aio_waiting;
static long aio_threads;

static void *aio_work(void *unused)
{
    for (;;) {
        pthread_mutex_lock(&aio_lock);
        while (!aio_waiting)
            pthread_cond_wait(&aio_asked, &aio_lock);
        struct aio_flush *flush = aio_waiting;
        aio_waiting = flush->next;
        flush->next = NULL;
        pthread_mutex_unlock(&aio_lock);
        flush->result = fdatasync(flush->fd) ? -errno : 0;
        pthread_mutex_lock(&aio_lock);
        *aio_last = flush;
        aio_last = &flush->next;
        aio_running--;
        uint64_t one = 1;
        int told = flush->told;
        pthread_cond_broadcast(&aio_ended);
        pthread_mutex_unlock(&aio_lock);
        if (syscall(SYS_write, told, &one, sizeof one) != sizeof one)
            abort();
    }
    return unused;
}

static long aio_submit(struct iocb *what)
{
    if (what->aio_lio_opcode != IOCB_CMD_FDSYNC || !(what->aio_flags & IOCB_FLAG_RESFD)) {
        errno = EINVAL;
        return -1;
    }
    struct aio_flush *flush = calloc(1, sizeof *flush);
    flush->data = what->aio_data;
    flush->fd = (int)what->aio_fildes;
    flush->told = (int)what->aio_resfd;
    pthread_mutex_lock(&aio_lock);
    flush->next = aio_waiting;
    aio_waiting = flush;
    if (++aio_running > aio_threads) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, aio_work, NULL))
            abort();
        aio_threads++;
    }
    pthread_mutex_unlock(&aio_lock);
    pthread_cond_signal(&aio_asked);
    return 1;
}

static long aio_take(long at_least, long most, struct io_event *events)
{
    long count = 0;
    pthread_mutex_lock(&aio_lock);
    while (count < most) {
        struct aio_flush *flush = aio_first;
        if (flush) {
            if (!(aio_first = flush->next))
                aio_last = &aio_first;
            events[count++] = (struct io_event){.data = flush->data, .res = flush->result};
            free(flush);
        } else if (count < at_least && aio_running) {
            pthread_cond_wait(&aio_ended, &aio_lock);
        } else {
            break;
        }
    }
    pthread_mutex_unlock(&aio_lock);
    return count;
}

long syscall(long number, ...)
{
    REAL(long, syscall, long, ...)
    va_list list;
    long of[6];
    va_start(list, number);
    for (int i = 0; i < 6; i++)
        of[i] = va_arg(list, long);
    va_end(list);
    switch (number) {
    case SYS_io_setup:
        *(aio_context_t *)of[1] = 1;
        return 0;
    case SYS_io_destroy:
        return 0;
    case SYS_io_submit:
        return aio_submit(*(struct iocb **)of[2]);
    case SYS_io_getevents:
        return aio_take(of[1], of[2], (struct io_event *)of[3]);
    default:
        return real(number, of[0], of[1], of[2], of[3], of[4], of[5]);
    }
}

#endif
