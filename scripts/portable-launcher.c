/* The portable build's ./kvtop: it becomes the bundled Python, with the environment untouched.
 *
 * A shell script would drop variables whose names have dots or dashes, which a command that kvtop
 * starts must get, and would run readlink from the caller's PATH. The build defines PYTHON.
 * For a program of the store, it also defines SCRIPT, which is then run instead of kvtop.
 */
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { BAD_INPUT = 2, CANNOT_RUN = 126, ADDED_ARGUMENTS = 3 };

int main(int argc, char **argv)
{
    char python[PATH_MAX + sizeof PYTHON] = "";
    if (argc < 1 || readlink("/proc/self/exe", python, PATH_MAX) < 0) {
        fputs("kvtop: cannot find its own directory; mount /proc.\n", stderr);
        return CANNOT_RUN;
    }
    /* The directory of perf goes into a PATH, where what follows a colon is a relative path. */
    if (strchr(python, ':')) {
        fputs("kvtop: the path of its directory has a colon; move or rename it.\n", stderr);
        return BAD_INPUT;
    }
#ifdef SCRIPT
    char script[sizeof python + sizeof SCRIPT];
    strcpy(script, python);
    strcpy(strrchr(script, '/') + 1, SCRIPT);
#endif
    strcpy(strrchr(python, '/') + 1, PYTHON);

    char *arguments[argc + ADDED_ARGUMENTS + 1];
    arguments[0] = python;
    arguments[1] = "-I";
#ifdef SCRIPT
    arguments[2] = "--";
    arguments[3] = script;
#else
    arguments[2] = "-m";
    arguments[3] = "kvtop";
#endif
    memcpy(arguments + ADDED_ARGUMENTS + 1, argv + 1, argc * sizeof *argv); /* with the NULL */
    execv(python, arguments);
    perror("kvtop: cannot run " PYTHON " in its directory");
    return CANNOT_RUN;
}
