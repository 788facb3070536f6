/* The system calls that are made for every request. at_once.py and clock.py specify them.

   A non-blocking system call takes a few microseconds. `os.read` and `os.write` release the GIL for it, and the flush
   thread then holds the GIL for a whole switch interval. That would happen many times per turn. The other functions
   replace general ones of the standard library, whose code is costly for a client that wakes up with cold caches. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define RECEIVE_BYTES (256 << 10)
#define STACK_DESCRIPTORS_MAX 16

/* The receive buffer. The GIL protects it, and is held until the received bytes are copied out. */
static char received[RECEIVE_BYTES];

/* Convert `number` to a descriptor. -1 (a closed socket) is allowed; other out-of-range values set an exception. */
static int fd_of(PyObject *number) {
    long fd = PyLong_AsLong(number);
    if (fd >= -1 && fd <= INT_MAX)
        return (int)fd;
    if (!PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "that is no descriptor");
    return -1;
}

static PyObject *read_at_once(PyObject *module, PyObject *number) {
    int fd = fd_of(number);
    if (PyErr_Occurred())
        return NULL;
    ssize_t size;
    do
        size = recv(fd, received, RECEIVE_BYTES, MSG_DONTWAIT);
    while (size < 0 && errno == EINTR);
    if (size >= 0)
        return PyBytes_FromStringAndSize(received, size);
    if (errno == EAGAIN || errno == EWOULDBLOCK)
        Py_RETURN_NONE;
    return PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *write_at_once(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyBytes_Check(args[1])) {
        PyErr_SetString(PyExc_TypeError, "write_at_once takes a descriptor and bytes");
        return NULL;
    }
    int fd = fd_of(args[0]);
    if (PyErr_Occurred())
        return NULL;
    ssize_t sent;
    do
        sent = send(fd, PyBytes_AS_STRING(args[1]), PyBytes_GET_SIZE(args[1]), MSG_DONTWAIT | MSG_NOSIGNAL);
    while (sent < 0 && errno == EINTR);
    return PyLong_FromSsize_t(sent < 0 ? 0 : sent);
}

static PyObject *poll_for(struct pollfd *polled, PyObject *descriptors, int milliseconds) {
    Py_ssize_t count = PyTuple_GET_SIZE(descriptors);
    for (Py_ssize_t i = 0; i < count; i++)
        polled[i] = (struct pollfd){.fd = fd_of(PyTuple_GET_ITEM(descriptors, i)), .events = POLLIN};
    if (PyErr_Occurred())
        return NULL;
    int ready;
    Py_BEGIN_ALLOW_THREADS
    ready = poll(polled, (nfds_t)count, milliseconds);
    Py_END_ALLOW_THREADS
    if (ready < 0 && errno != EINTR)
        return PyErr_SetFromErrno(PyExc_OSError);
    if (ready < 0)
        return PyErr_CheckSignals() < 0 ? NULL : PyList_New(0);
    PyObject *found = PyList_New(ready);
    for (Py_ssize_t i = 0, taken = 0; found != NULL && taken < ready; i++)
        if (polled[i].revents != 0)
            PyList_SET_ITEM(found, taken++, Py_NewRef(PyTuple_GET_ITEM(descriptors, i)));
    return found;
}

static PyObject *wait_readable(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyTuple_Check(args[0])) {
        PyErr_SetString(PyExc_TypeError, "wait_readable takes a tuple of descriptors and milliseconds");
        return NULL;
    }
    long milliseconds = PyLong_AsLong(args[1]);
    if (milliseconds < 0 || milliseconds > INT_MAX)
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_ValueError, "cannot wait for %ld ms", milliseconds);
    struct pollfd few[STACK_DESCRIPTORS_MAX];
    Py_ssize_t size = PyTuple_GET_SIZE(args[0]);
    struct pollfd *polled = size <= STACK_DESCRIPTORS_MAX ? few : PyMem_New(struct pollfd, size);
    if (polled == NULL)
        return PyErr_NoMemory();
    PyObject *found = poll_for(polled, args[0], (int)milliseconds);
    if (polled != few)
        PyMem_Free(polled);
    return found;
}

/* 0 until it is first needed, and again in a child. `fork` calls `forget_pid` even if it bypasses Python. */
static pid_t cached_pid;

static void forget_pid(void) { cached_pid = 0; }

static PyObject *process_id(PyObject *module, PyObject *unused) {
    if (cached_pid == 0)
        cached_pid = getpid();
    return PyLong_FromLong(cached_pid);
}

static PyObject *now_us(PyObject *module, PyObject *unused) {
    struct timespec now;
    if (clock_gettime(CLOCK_BOOTTIME, &now) != 0)
        return PyErr_SetFromErrno(PyExc_OSError);
    return PyLong_FromLongLong(now.tv_sec * 1000000LL + now.tv_nsec / 1000);
}

static PyMethodDef functions[] = {
    {"now_us", now_us, METH_NOARGS, NULL},
    {"process_id", process_id, METH_NOARGS, NULL},
    {"wait_readable", (PyCFunction)(void (*)(void))wait_readable, METH_FASTCALL, NULL},
    {"read_at_once", read_at_once, METH_O, NULL},
    {"write_at_once", (PyCFunction)(void (*)(void))write_at_once, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "shardraft.platform.system_calls",
    .m_size = 0,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit_system_calls(void) {
    return pthread_atfork(NULL, NULL, forget_pid) == 0 ? PyModuleDef_Init(&module) : PyErr_NoMemory();
}
