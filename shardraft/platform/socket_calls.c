/* Non-blocking socket reads and writes that do not release the GIL. See at_once.py.

   A non-blocking system call takes a few microseconds. `os.read` and `os.write` release the GIL for it, and the flush
   thread then holds the GIL for a whole switch interval. That would happen many times per turn. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <limits.h>
#include <sys/socket.h>

#define RECEIVE_BYTES (256 << 10)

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

static PyMethodDef functions[] = {
    {"read_at_once", read_at_once, METH_O, NULL},
    {"write_at_once", (PyCFunction)(void (*)(void))write_at_once, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "shardraft.platform.socket_calls",
    .m_size = 0,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit_socket_calls(void) { return PyModuleDef_Init(&module); }
