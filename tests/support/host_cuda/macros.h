/* Define trivial functions of the driver. Every function returns a status, and 0 is success.
   Functions omit unused trailing parameters, which Linux's calling conventions allow. */
#include <stdlib.h>

#define DO_NOTHING(name) int name() { return 0; }
#define WRITE_VALUE(name, type, value) int name(type *out) { *out = value; return 0; }
#define CREATE_HANDLE(name) WRITE_VALUE(name, void *, calloc(1, 64))
