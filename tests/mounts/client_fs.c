/* client_fs FOLDER CONTROL [programs|cached]: covers FOLDER with one node's view of it, which can
 * fail as shared storage does. A folder of programs only stalls, and only for calls by name.
 *
 * A cached folder, whose files stay in the page cache, must not change elsewhere. Its reads share
 * the bytes per second of the word rate=N, and each prints its size.
 *
 * CONTROL is a symbolic link whose target is a list of words, and may change at any time.
 * storage.py explains the words, and record.py reads the calls that this program prints.
 */
#define FUSE_USE_VERSION 312
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fuse.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/fsuid.h>
#include <unistd.h>

typedef struct fuse_file_info OpenFile;

/* What a call needs from the servers. */
enum { METADATA = 1, DATA = 2, INODE = 4, SPACE = 8 };
enum { CACHE_SLOTS = 4096, CACHE_SECONDS = 60, POLL_MICROSECONDS = 100000 };

static const char *folder;
static const char *control;
static int covered_folder;
static bool has_programs;
static bool is_cached;
static __thread char words[PATH_MAX];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int result(long value) {
    return value < 0 ? -errno : value;
}

/* The working directory is the folder beneath the mount. */
static const char *on_server(const char *path) {
    return path[1] ? path + 1 : ".";
}

/* The words, each of which has a space on both sides. */

static void read_words(void) {
    long size = readlink(control, words, sizeof words - 1);
    words[size < 0 ? 0 : size] = 0;
}

#define IS(word) (strstr(words, " " word " ") != NULL)

static bool read_value(const char *name, char value[static 256]) {
    const char *found = strstr(words, name);
    return found && sscanf(found + strlen(name), "%255s", value) == 1;
}

/* The thread that has made the call. */

static long read_of_caller(const char *name, char *text, size_t capacity) {
    char path[64];
    snprintf(path, sizeof path, "%s/%d/%s", getenv("MACHINE_PROC"), fuse_get_context()->pid, name);
    int file = open(path, O_RDONLY);
    long size = file < 0 ? 0 : read(file, text, capacity - 1);
    if (file >= 0) close(file);
    text[size < 0 ? 0 : size] = 0;
    return size;
}

static unsigned long status_of_caller(const char *field, int base) {
    char text[4096];
    read_of_caller("status", text, sizeof text);
    const char *found = strstr(text, field);
    return found ? strtoul(found + strlen(field), NULL, base) : 0;
}

static bool is_caller_killed(void) {
    unsigned long pending = status_of_caller("SigPnd:", 16) | status_of_caller("ShdPnd:", 16);
    return pending & 1 << (SIGKILL - 1);
}

static void record(const char *call, const char *path, bool waits) {
    /* Reading `cmdline` instead would deadlock with a caller that is mapping a file. */
    char name[32];
    read_of_caller("comm", name, sizeof name);
    name[strcspn(name, "\n")] = 0;
    dprintf(STDOUT_FILENO, "%.3f\t%d\t%lu\t%d\t%s\t%s\t%s%s\n", now(), waits,
            status_of_caller("Tgid:", 10), fuse_get_context()->pid, name, call, folder,
            path ? path : "/?");
}

/* Outages. */

static bool must_wait(const char *path, int needs) {
    char only[256];
    if (read_value(" only=", only) && !(path && strstr(path, only))) return false;
    return IS("stall") || (needs & METADATA && IS("mds")) || (needs & DATA && IS("oss"));
}

/* Waits until the servers answer, and returns their error or 0. */
static int ask_servers(const char *call, const char *path, int needs) {
    /* As on a file server, the call gets its caller's rights. */
    setfsuid(fuse_get_context()->uid);
    setfsgid(fuse_get_context()->gid);
    read_words();
    bool waits = must_wait(path, needs);
    if (waits || IS("trace")) record(call, path, waits);
    while (must_wait(path, needs)) {
        if (is_caller_killed()) return -EINTR;
        usleep(POLL_MICROSECONDS);
        read_words();
    }
    if (has_programs) return 0;
    if (IS("stale")) return -ESTALE;
    if ((needs & SPACE && IS("quota")) || (needs & INODE && IS("inodes"))) return -EDQUOT;
    return 0;
}

#define ASK_SERVERS(path, needs)                                        \
    do {                                                                \
        int error = ask_servers(__func__ + strlen("on_"), path, needs); \
        if (error) return error;                                        \
    } while (0)

/* The link to the servers, which carries one read after another. */

static double link_is_free_at;
static pthread_mutex_t link_lock = PTHREAD_MUTEX_INITIALIZER;

static void transfer(long size) {
    char rate[256];
    double seconds = read_value(" rate=", rate) ? size / atof(rate) : 0;
    pthread_mutex_lock(&link_lock);
    if (link_is_free_at < now()) link_is_free_at = now();
    double ends_at = link_is_free_at += seconds;
    pthread_mutex_unlock(&link_lock);
    struct timespec end = {ends_at, (ends_at - (long)ends_at) * 1e9};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) continue;
    dprintf(STDOUT_FILENO, "%ld\n", size);
}

/* NFS's cache of attributes and missing names. */

typedef struct {
    char path[512];
    double until;
    int error;
    struct stat found;
} Entry;

static Entry cache[CACHE_SLOTS];
static pthread_mutex_t cache_lock = PTHREAD_MUTEX_INITIALIZER;

static Entry *entry_of(const char *path) {
    unsigned hash = 0;
    while (*path) hash = hash * 131 + *path++;
    return &cache[hash % CACHE_SLOTS];
}

static void forget(const char *path) {
    if (!path) return;
    pthread_mutex_lock(&cache_lock);
    entry_of(path)->until = 0;
    pthread_mutex_unlock(&cache_lock);
}

/* The directory is the first `length` characters of `path`. */
static void refresh_names_in(const char *path, size_t length) {
    if (!IS("nfs") || has_programs) return;
    pthread_mutex_lock(&cache_lock);
    for (Entry *entry = cache; entry < cache + CACHE_SLOTS; entry++) {
        if (!entry->until || strncmp(entry->path, path, length)) continue;
        if (strrchr(entry->path, '/') != entry->path + length) continue;
        if (entry->error || access(on_server(entry->path), F_OK)) entry->until = 0;
    }
    pthread_mutex_unlock(&cache_lock);
}

/* These two follow a change by this node, and pass its result on. */
static int name_changed(const char *path, int value) {
    forget(path);
    refresh_names_in(path, strrchr(path, '/') - path);
    return value;
}

static int file_changed(const char *path, int value) {
    char skew[256];
    if (path && value >= 0 && read_value(" skew=", skew)) {
        struct timespec times[2] = {{0, UTIME_OMIT}, {time(NULL) + atoi(skew), 0}};
        utimensat(AT_FDCWD, on_server(path), times, 0);
    }
    forget(path);
    return value;
}

/* Files. */

static int on_stat(const char *path, struct stat *found, OpenFile *file) {
    read_words();
    if (IS("stale") && !has_programs) return -ESTALE;
    if (file) return result(fstat(file->fh, found));

    Entry *entry = entry_of(path);
    pthread_mutex_lock(&cache_lock);
    Entry cached = *entry;
    pthread_mutex_unlock(&cache_lock);
    if (IS("nfs") && cached.until > now() && !strcmp(cached.path, path)) {
        *found = cached.found;
        return cached.error;
    }

    if (path[1]) ASK_SERVERS(path, METADATA);
    pthread_mutex_lock(&cache_lock);
    int value = result(lstat(on_server(path), found));
    *entry = (Entry){.until = now() + CACHE_SECONDS, .error = value, .found = *found};
    snprintf(entry->path, sizeof entry->path, "%s", path);
    pthread_mutex_unlock(&cache_lock);
    return value;
}

static int open_on_server(const char *path, OpenFile *file, mode_t mode) {
    int number = result(open(on_server(path), file->flags & ~O_DIRECT, mode));
    file->fh = number;
    /* Other nodes change these files, and nobody maps them. */
    file->direct_io = strstr(path, ".log") || (strstr(path, ".json") && !strstr(path, "/00"));
    forget(path);
    return number < 0 ? number : 0;
}

static int on_open(const char *path, OpenFile *file) {
    ASK_SERVERS(path, METADATA);
    if (IS("s3") && file->flags & O_ACCMODE && !(file->flags & O_TRUNC)) return -EPERM;
    return open_on_server(path, file, 0);
}

static int on_create(const char *path, mode_t mode, OpenFile *file) {
    ASK_SERVERS(path, METADATA | INODE);
    return name_changed(path, file_changed(path, open_on_server(path, file, mode)));
}

static int on_read(const char *path, char *data, size_t size, off_t at, OpenFile *file) {
    /* No program can avoid its page faults. */
    if (!has_programs) ASK_SERVERS(path, DATA);
    int value = result(pread(file->fh, data, size, at));
    if (is_cached && value > 0) transfer(value);
    return value;
}

static int on_write(const char *path, const char *data, size_t size, off_t at, OpenFile *file) {
    ASK_SERVERS(path, DATA | SPACE);
    return file_changed(path, result(pwrite(file->fh, data, size, at)));
}

static int on_truncate(const char *path, off_t size, OpenFile *file) {
    ASK_SERVERS(path, METADATA | DATA);
    int value = result(file ? ftruncate(file->fh, size) : truncate(on_server(path), size));
    return file_changed(path, value);
}

static int on_utime(const char *path, const struct timespec times[2], OpenFile *file) {
    ASK_SERVERS(path, METADATA);
    int value = file ? futimens(file->fh, times)
                     : utimensat(AT_FDCWD, on_server(path), times, AT_SYMLINK_NOFOLLOW);
    return file_changed(path, result(value));
}

static int on_chmod(const char *path, mode_t mode, OpenFile *file) {
    ASK_SERVERS(path, METADATA);
    if (IS("s3")) return -EPERM;
    int value = result(file ? fchmod(file->fh, mode) : chmod(on_server(path), mode));
    forget(path);
    return value;
}

static int on_fsync(const char *path, int only_data, OpenFile *file) {
    ASK_SERVERS(path, METADATA | DATA);
    return 0;
}

static int on_release(const char *path, OpenFile *file) {
    return result(close(file->fh));
}

/* Directories and names. */

static int on_opendir(const char *path, OpenFile *file) {
    ASK_SERVERS(path, METADATA);
    refresh_names_in(path, path[1] ? strlen(path) : 0);
    return 0;
}

static int on_list(const char *path, void *into, fuse_fill_dir_t add, off_t at, OpenFile *file,
                   enum fuse_readdir_flags flags) {
    ASK_SERVERS(path, METADATA);
    DIR *directory = path ? opendir(on_server(path)) : NULL;
    if (!directory) return -ENOENT;
    for (struct dirent *each = readdir(directory); each; each = readdir(directory)) {
        struct stat found = {.st_ino = each->d_ino, .st_mode = DTTOIF(each->d_type)};
        add(into, each->d_name, &found, 0, 0);
    }
    return result(closedir(directory));
}

static int on_mkdir(const char *path, mode_t mode) {
    bool exists = access(on_server(path), F_OK) == 0;
    ASK_SERVERS(path, exists ? METADATA : METADATA | INODE);
    return name_changed(path, result(mkdir(on_server(path), mode)));
}

static int on_rmdir(const char *path) {
    ASK_SERVERS(path, METADATA);
    return name_changed(path, result(rmdir(on_server(path))));
}

static int on_unlink(const char *path) {
    ASK_SERVERS(path, METADATA);
    return name_changed(path, result(unlink(on_server(path))));
}

static int on_symlink(const char *target, const char *path) {
    ASK_SERVERS(path, METADATA | INODE);
    if (IS("s3")) return -EPERM;
    return name_changed(path, result(symlink(target, on_server(path))));
}

static int on_readlink(const char *path, char *target, size_t size) {
    ASK_SERVERS(path, METADATA);
    memset(target, 0, size);
    return readlink(on_server(path), target, size - 1) < 0 ? -errno : 0;
}

static int on_link(const char *from, const char *path) {
    ASK_SERVERS(path, METADATA);
    if (IS("nolink") || IS("s3")) return -ENOSYS;
    return name_changed(path, result(link(on_server(from), on_server(path))));
}

static int on_rename(const char *from, const char *path, unsigned flags) {
    ASK_SERVERS(path, METADATA);
    /* libfuse hides a file that is deleted while it is open, as NFS does. */
    if (IS("s3") && !strstr(path, ".fuse_hidden")) return -ENOSYS;
    int value = result(renameat2(AT_FDCWD, on_server(from), AT_FDCWD, on_server(path), flags));
    return name_changed(from, name_changed(path, value));
}

static int on_statfs(const char *path, struct statvfs *found) {
    ASK_SERVERS(path, METADATA);
    return result(fstatvfs(covered_folder, found));
}

static void *on_start(struct fuse_conn_info *connection, struct fuse_config *config) {
    /* Without the kernel's caches, importing torch would take minutes. */
    bool keeps_caches = has_programs || is_cached;
    double seconds = keeps_caches ? CACHE_SECONDS : 0;
    config->entry_timeout = seconds;
    config->attr_timeout = seconds;
    config->negative_timeout = seconds;
    config->kernel_cache = keeps_caches;
    config->use_ino = true;
    connection->want &= ~FUSE_CAP_READDIRPLUS;
    if (keeps_caches) connection->want &= ~FUSE_CAP_AUTO_INVAL_DATA;
    if (fchdir(covered_folder)) exit(1);
    return NULL;
}

static const struct fuse_operations operations = {
    .init = on_start,
    .getattr = on_stat,
    .open = on_open,
    .create = on_create,
    .read = on_read,
    .write = on_write,
    .truncate = on_truncate,
    .utimens = on_utime,
    .chmod = on_chmod,
    .fsync = on_fsync,
    .release = on_release,
    .opendir = on_opendir,
    .readdir = on_list,
    .mkdir = on_mkdir,
    .rmdir = on_rmdir,
    .unlink = on_unlink,
    .symlink = on_symlink,
    .readlink = on_readlink,
    .link = on_link,
    .rename = on_rename,
    .statfs = on_statfs,
};

int main(int count, char **given) {
    if (count < 3) {
        fputs("usage: client_fs FOLDER CONTROL [programs|cached]\n", stderr);
        return 2;
    }
    folder = given[1];
    control = given[2];
    has_programs = count > 3 && !strcmp(given[3], "programs");
    is_cached = count > 3 && !strcmp(given[3], "cached");
    covered_folder = open(folder, O_DIRECTORY);
    umask(0);
    char *mounting = "-oallow_other,max_threads=500,max_idle_threads=20";
    char *options[] = {given[0], "-f", mounting, given[1]};
    return fuse_main(4, options, &operations, NULL);
}
