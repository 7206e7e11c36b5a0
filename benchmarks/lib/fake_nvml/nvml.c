/* A mock of NVIDIA's libnvidia-ml.so.1, for hosts without a GPU.
 *
 * Every call looks up its answer in the file that FAKE_NVML names, so a test changes the driver's
 * answers by rewriting that file. Each line has a key and its value:
 *
 *   count 2                    number of devices
 *   index.0 1                  the first device is board 1; a board keeps its UUID and PCI address
 *   field.1.230.0 2            board 1 has 2 in field 230 of scope 0; a field without a line is not
 *                              supported
 *   value.1.margin 30          another reading of board 1
 *   fabric.1 7 2 3 0           board 1 is in cluster 7 and clique 2, with state 3 and status 0
 *   emulated 1                 boards have the UUIDs of the emulator's GPUs
 *   error.board.1 15           calls about board 1 return 15
 *   error.nvmlDeviceGetUUID 9  this call returns 9
 *   event.0 1 8 79             the first event: board 1, type 8, data 79; only XIDs have data
 *   microseconds 50            how long a call takes
 *   hangs 1                    calls do not return while this line is there
 *   hangs.nvmlDeviceGetUUID 1  the same for this call
 *   crashes.nvmlDeviceGetUUID 1  this call raises SIGSEGV
 */

#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { SUCCESS = 0, NOT_SUPPORTED = 3, TIMEOUT = 10, VERSION_MISMATCH = 25 };
enum { UNSIGNED_INT = 1, UNSIGNED_LONG_LONG = 3 };
enum { RECOVERY_ACTION = 230, LINK_STATE = 165 };
enum { XID_EVENT = 8 };

typedef struct {
    char text[1 << 16];
    struct timespec written;
    ino_t file;
} Script;

typedef struct {
    uint32_t field, scope;
    int64_t timestamp, latency;
    int type, result;
    union {
        double real;
        unsigned int number;
        unsigned long long large;
    } value;
} FieldValue;

typedef struct {
    char legacy_address[16];
    unsigned int domain, bus, device, id, subsystem_id;
    char address[32];
} PciInfo;

typedef struct {
    void *device;
    unsigned long long type, data;
    unsigned int gpu_instance, compute_instance;
} EventData;

typedef struct {
    unsigned int version;
    unsigned long long counters[11];
    unsigned int is_threshold_exceeded;
} SramErrors;

typedef struct {
    unsigned int version;
    unsigned char cluster[16];
    int status;
    uint32_t clique;
    unsigned int state;
    uint32_t health_mask;
    uint8_t health_summary;
} FabricInfo;

typedef struct {
    unsigned int version;
    int degrees;
} Margin;

/* The file contents that this thread read last. */
static _Thread_local Script script;

/* Read the file, unless it is unchanged. Each change replaces the file. */
static void load(Script *script) {
    const char *path = getenv("FAKE_NVML");
    struct stat found;
    if (path != NULL && stat(path, &found) == 0) {
        if (found.st_ino == script->file &&
            memcmp(&found.st_mtim, &script->written, sizeof script->written) == 0)
            return;
        script->file = found.st_ino;
        script->written = found.st_mtim;
    }
    FILE *file = path != NULL ? fopen(path, "r") : NULL;
    size_t length = 0;
    script->text[0] = '\n';
    if (file != NULL) {
        length = fread(script->text + 1, 1, sizeof script->text - 2, file);
        fclose(file);
    }
    script->text[length + 1] = '\0';
}

/* Return the text after a key, or NULL. */
static const char *find(const Script *script, const char *format, ...) {
    char key[80] = "\n";
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(key + 1, sizeof key - 2, format, arguments);
    va_end(arguments);
    strcat(key, " ");
    const char *found = strstr(script->text, key);
    return found != NULL ? found + strlen(key) : NULL;
}

static long number(const char *found, long otherwise) {
    return found != NULL ? atol(found) : otherwise;
}

static long board_of(const void *device) { return (long)(intptr_t)device - 1; }

/* Wait for the configured duration of a call, and return its configured result. */
static int begin(Script *script, const char *call, const void *device) {
    load(script);
    if (find(script, "crashes.%s", call) != NULL) raise(SIGSEGV);
    while (find(script, "hangs") != NULL || find(script, "hangs.%s", call) != NULL) {
        usleep(1000);
        load(script);
    }
    usleep((useconds_t)number(find(script, "microseconds"), 0));
    const char *error = find(script, "error.%s", call);
    if (error == NULL && device != NULL) error = find(script, "error.board.%ld", board_of(device));
    return (int)number(error, SUCCESS);
}

#define BEGIN(device)                                  \
    int result = begin(&script, __func__, (device));   \
    if (result != SUCCESS) return result;

/* Store a board's reading in `value`, or return NOT_SUPPORTED if it has none. */
static int figure(const Script *script, void *device, const char *name, unsigned int *value) {
    const char *found = find(script, "value.%ld.%s", board_of(device), name);
    if (found == NULL) return NOT_SUPPORTED;
    *value = (unsigned int)atol(found);
    return SUCCESS;
}

int nvmlInitWithFlags(unsigned int flags) {
    (void)flags;
    BEGIN(NULL)
    return SUCCESS;
}

int nvmlShutdown(void) { return SUCCESS; }

const char *nvmlErrorString(int result) {
    static char text[32];
    snprintf(text, sizeof text, "error %d", result);
    return text;
}

int nvmlSystemGetDriverVersion(char *version, unsigned int length) {
    BEGIN(NULL)
    snprintf(version, length, "570.1");
    return SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned int *count) {
    BEGIN(NULL)
    *count = (unsigned int)number(find(&script, "count"), 0);
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned int index, void **device) {
    BEGIN(NULL)
    *device = (void *)(intptr_t)(number(find(&script, "index.%u", index), index) + 1);
    return SUCCESS;
}

int nvmlDeviceGetUUID(void *device, char *uuid, unsigned int length) {
    BEGIN(device)
    const char *form = find(&script, "emulated") ? "GPU-00000000-0000-0000-0000-%012ld" : "GPU-%ld";
    snprintf(uuid, length, form, board_of(device));
    return SUCCESS;
}

int nvmlDeviceGetPciInfo_v3(void *device, PciInfo *info) {
    BEGIN(device)
    memset(info, 0, sizeof *info);
    snprintf(info->address, sizeof info->address, "00000000:%02lX:00.0", board_of(device) + 1);
    return SUCCESS;
}

int nvmlDeviceGetFieldValues(void *device, int count, FieldValue *values) {
    BEGIN(device)
    for (FieldValue *each = values; each < values + count; each++) {
        const char *found =
            find(&script, "field.%ld.%u.%u", board_of(device), each->field, each->scope);
        each->result = found != NULL ? SUCCESS : NOT_SUPPORTED;
        if (each->field == RECOVERY_ACTION || each->field == LINK_STATE) {
            each->type = UNSIGNED_INT;
            each->value.number = (unsigned int)number(found, 0);
        } else {
            each->type = UNSIGNED_LONG_LONG;
            each->value.large = (unsigned long long)number(found, 0);
        }
    }
    return SUCCESS;
}

int nvmlDeviceGetCurrPcieLinkWidth(void *device, unsigned int *lanes) {
    BEGIN(device)
    return figure(&script, device, "lanes", lanes);
}

int nvmlDeviceGetMaxPcieLinkWidth(void *device, unsigned int *lanes) {
    BEGIN(device)
    return figure(&script, device, "most_lanes", lanes);
}

int nvmlDeviceGetMarginTemperature(void *device, Margin *margin) {
    BEGIN(device)
    return figure(&script, device, "margin", (unsigned int *)&margin->degrees);
}

int nvmlDeviceGetCurrentClocksEventReasons(void *device, unsigned long long *reasons) {
    BEGIN(device)
    unsigned int bits = 0;
    result = figure(&script, device, "clock_reasons", &bits);
    *reasons = bits;
    return result;
}

int nvmlDeviceGetSramEccErrorStatus(void *device, SramErrors *errors) {
    BEGIN(device)
    if (errors->version != (sizeof *errors | 1 << 24)) return VERSION_MISMATCH;
    return figure(&script, device, "sram_threshold", &errors->is_threshold_exceeded);
}

int nvmlDeviceGetGpuFabricInfoV(void *device, FabricInfo *info) {
    BEGIN(device)
    if (info->version == (offsetof(FabricInfo, health_summary) | 2 << 24)) {
        const char *found = find(&script, "fabric.%ld", board_of(device));
        if (found == NULL) return NOT_SUPPORTED;
        sscanf(found, "%hhu %u %u %d", &info->cluster[15], &info->clique, &info->state, &info->status);
        return SUCCESS;
    }
    if (info->version != (sizeof *info | 3 << 24)) return VERSION_MISMATCH;
    unsigned int health;
    result = figure(&script, device, "fabric_health", &health);
    info->health_summary = (uint8_t)health;
    return result;
}

int nvmlEventSetCreate(void **events) {
    BEGIN(NULL)
    *events = calloc(1, sizeof(long));
    return SUCCESS;
}

int nvmlEventSetFree(void *events) {
    free(events);
    return SUCCESS;
}

int nvmlDeviceGetSupportedEventTypes(void *device, unsigned long long *types) {
    BEGIN(device)
    *types = (unsigned long long)number(find(&script, "value.%ld.events", board_of(device)), 0xffff);
    return SUCCESS;
}

int nvmlDeviceRegisterEvents(void *device, unsigned long long types, void *events) {
    (void)types;
    (void)events;
    BEGIN(device)
    return SUCCESS;
}

int nvmlEventSetWait_v2(void *events, EventData *data, unsigned int milliseconds) {
    BEGIN(NULL)
    long *next = events, board;
    const char *found = find(&script, "event.%ld", *next);
    if (found == NULL || sscanf(found, "%ld %llu %llu", &board, &data->type, &data->data) != 3) {
        usleep(milliseconds * 1000);
        return TIMEOUT;
    }
    data->device = (void *)(intptr_t)(board + 1);
    if (data->type != XID_EVENT) data->data = 0;
    ++*next;
    return SUCCESS;
}
