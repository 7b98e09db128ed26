/* Checks and rewrites the commands that the engine must not get as the client sent them. Each rule has its explanation
   in Python, under cluster/front/:

   * scripts: commands/scripts.py
   * commands that a replica would execute differently: commands/determinism.py and commands/module_rewrites.py
   * commands whose effects may not fit into a log entry: session/effect_limits.py

   A form that needs an error message or a look at the data is left to Python. */

#include <stdio.h>

#include "front.h"

enum { CLAIM_BYTES = 240 };
enum { STREAM_BYTES_DIVISOR = 4 }; /* as in commands/effect_guards.py */
enum { COMPARED_KEYS_MAX = 256 }; /* the search for a repeated key takes quadratic time */
enum { HUGE_NUMBER_DIGITS = 19, PATH_PARTS_MAX = 1000 }; /* as in commands/json_guards.py */
enum { HUGE_STEP_DIGITS = 10, LEVELS_MAX = 128, ORDINARY_NUMBER_BYTES_MAX = 30 }; /* as in valkey_json_guards.py */

/* Append the request's arguments from position `first` up to, but not including, `end`. */
static void append_arguments(Buffer *out, const Request *request, int first, int end) {
    if (first >= end)
        return;
    const Slice *args = request->args;
    const char *start = first > 0 ? args[first - 1].data + args[first - 1].size + 2
                                  : (const char *)memchr(request->bytes.data, '\n', request->bytes.size) + 1;
    buffer_append(out, start, (size_t)(args[end - 1].data + args[end - 1].size + 2 - start));
}

/* -- scripts --------------------------------------------------------------------------------------------- */

static void translate_script(const Request *request, Batch *batch) {
    const Script *script = request->script;
    bool has_last = script->last_argument.size > 0;
    append_header(&batch->commands, '*', (size_t)request->count + has_last);
    append_arguments(&batch->commands, request, 0, 1);
    append_bulk(&batch->commands, script->replacement);
    append_arguments(&batch->commands, request, 2, request->count);
    if (has_last)
        append_bulk(&batch->commands, script->last_argument);
    if (script->is_edited)
        buffer_append(&batch->digests, &script->digests, sizeof script->digests);
}

/* -- determinism ----------------------------------------------------------------------------------------- */

/* Return how many fields a command such as HEXPIRE names. Options may precede and follow them. */
static int64_t expiring_fields(const Request *request) {
    int64_t fields = 0;
    for (int at = 3; at < request->count; at++) {
        if (!option_is(request->args[at], "fields"))
            continue;
        int64_t words_left = request->count - at - 2, wanted = words_left < 0 ? 0 : slice_number(request->args[at + 1]);
        fields = wanted <= 0 ? 0 : wanted < words_left ? wanted : words_left;
        at += 1 + (int)fields;
    }
    return fields;
}

bool is_replaced_with_lua(const Request *request) {
    switch (request->spec->rule) {
    case RULE_LUA:
        return true;
    case RULE_HDEL:
        return request->count > 3;
    case RULE_FIELDS:
        return request->count > 5;
    case RULE_FIELD_EXPIRY:
        return expiring_fields(request) > 1;
    default:
        return false;
    }
}

static void replace_with_lua(const Request *request, Buffer *out) {
    append_header(out, '*', (size_t)request->count + 3);
    append_text(out, "$4\r\nEVAL\r\n");
    append_bulk(out, request->spec->lua);
    append_text(out, "$1\r\n0\r\n");
    append_arguments(out, request, 0, request->count);
}

static bool may_match_several(Slice path) {
    for (size_t at = 0; at < path.size; at++) {
        char letter = path.data[at];
        if (letter == '*' || letter == ',' || letter == ':' || letter == '?' ||
            (letter == '.' && at > 0 && path.data[at - 1] == '.'))
            return true;
    }
    return false;
}

/* Return whether a JSON path may have too many parts, or an array index that does not fit into 64 bits. */
static bool may_be_oversized(Slice path) {
    size_t digits = 0;
    if (path.size > PATH_PARTS_MAX)
        return true;
    for (size_t at = 0; at < path.size && digits < HUGE_NUMBER_DIGITS; at++)
        digits = path.data[at] >= '0' && path.data[at] <= '9' ? digits + 1 : 0;
    return digits == HUGE_NUMBER_DIGITS;
}

static bool may_read_oversized_path(const Request *request) {
    for (int at = 2; at < request->count; at++)
        if (may_be_oversized(request->args[at]))
            return true;
    return false;
}

/* Return whether commands/json_guards.py may have to check a JSON update. Only JSON.MSET has several keys. */
static bool may_be_unsafe_update(const Request *request) {
    const Slice *args = request->args;
    int end = slice_is(args[0], "json.mset") || request->count < 3 ? request->count : 3;
    if (end > 1 + 3 * COMPARED_KEYS_MAX)
        return true;
    for (int key = 1; key + 1 < end; key += 3) {
        Slice path = args[key + 1];
        if (may_be_oversized(path))
            return true;
        for (size_t at = 0; at < path.size; at++)
            if (path.data[at] == '?' || (at > 0 && path.data[at] == '.' && path.data[at - 1] == '.'))
                return true;
        for (int other = 1; other < key; other += 3)
            if (args[other].size == args[key].size && memcmp(args[other].data, args[key].data, args[key].size) == 0)
                return true;
    }
    return false;
}

/* Return how many bytes of `text` are among `letters`. */
static size_t count_letters(Slice text, const char *letters) {
    size_t count = 0;
    for (size_t at = 0; at < text.size; at++)
        for (const char *letter = letters; *letter != 0; letter++)
            count += text.data[at] == *letter;
    return count;
}

/* Return whether a JSON path may have a slice with a huge step: two colons, and enough digits after them. */
static bool may_have_huge_step(Slice path) {
    return count_letters(path, ":") >= 2 && count_letters(path, "0123456789") >= HUGE_STEP_DIGITS;
}

static bool may_read_with_huge_step(const Request *request) {
    for (int at = 2; at < request->count; at++)
        if (may_have_huge_step(request->args[at]))
            return true;
    return false;
}

/* Return whether commands/valkey_json_guards.py may have to check JSON.SET or JSON.MSET. */
static bool may_be_unsafe_valkey_set(const Request *request) {
    for (int at = 2; at < request->count; at += 3)
        if (count_letters(request->args[at], "/~\\") > 0 || may_have_huge_step(request->args[at]))
            return true;
    return slice_is(request->args[0], "json.mset") && may_be_unsafe_update(request);
}

/* Return whether commands/valkey_json_guards.py may have to check an update of arrays or numbers. */
static bool may_be_unsafe_valkey_update(const Request *request) {
    const Slice *args = request->args, last = args[request->count - 1];
    if (request->count < 3)
        return false;
    if (may_match_several(args[2]))
        return true;
    if (slice_is(args[0], "json.numincrby") || slice_is(args[0], "json.nummultby"))
        return last.size > ORDINARY_NUMBER_BYTES_MAX || count_letters(last, "-.0123456789") < last.size ||
               count_letters(last, "123456789") == 0;
    size_t steps_max = 1 + count_letters(args[2], ".[");
    for (int at = 3; at < request->count; at++)
        if (steps_max + count_letters(args[at], "[{") >= LEVELS_MAX)
            return true;
    return false;
}

/* -- effect limits --------------------------------------------------------------------------------------- */

typedef struct {
    int streams_at;    /* the position of the keyword STREAMS */
    int64_t count;     /* the option COUNT; not positive if it is missing or invalid */
    int64_t count_max; /* the largest COUNT whose effects fit into a log entry; INT64_MAX if any does, 0 for Python */
} GroupRead;

static GroupRead parse_xreadgroup(const Front *front, const Request *request) {
    const Slice *args = request->args;
    GroupRead read = {.count_max = INT64_MAX};
    size_t names_size = 0, stream_bytes = 0;
    bool has_noack = false, may_claim = false, reads_pending = false;
    int at = 1;
    for (; at < request->count && !option_is(args[at], "streams"); at++) {
        if (option_is(args[at], "group") && at + 2 < request->count) {
            names_size = args[at + 1].size + args[at + 2].size;
            at += 2;
        } else if (option_is(args[at], "count") && at + 1 < request->count) {
            read.count = slice_number(args[++at]);
        } else if (option_is(args[at], "block")) {
            at++;
        } else if (option_is(args[at], "noack")) {
            has_noack = true;
        } else {
            may_claim = true; /* CLAIM, or an unknown option */
            at += option_is(args[at], "claim");
        }
    }
    int streams = (request->count - at - 1) / 2;
    for (int key = at + 1; key <= at + streams; key++) {
        stream_bytes += CLAIM_BYTES + args[key].size + names_size;
        reads_pending |= !option_is(args[key + streams], ">");
    }
    read.streams_at = at;
    if (reads_pending || stream_bytes > front->memory_limits.effect_bytes_max / STREAM_BYTES_DIVISOR)
        read.count_max = 0;
    else if (stream_bytes > 0 && (may_claim || !has_noack))
        read.count_max = (int64_t)(front->memory_limits.effect_bytes_max / stream_bytes);
    return read;
}

/* Append XREADGROUP with a COUNT that limits its effects. The last COUNT applies. */
static void limit_xreadgroup(const Front *front, const Request *request, Buffer *out) {
    GroupRead read = parse_xreadgroup(front, request);
    char digits[24];
    if (read.count_max == INT64_MAX || (read.count > 0 && read.count <= read.count_max)) {
        append_slice(out, request->bytes);
        return;
    }
    append_header(out, '*', (size_t)request->count + 2);
    append_arguments(out, request, 0, read.streams_at);
    append_text(out, "$5\r\nCOUNT\r\n");
    append_bulk(out, (Slice){digits, (size_t)snprintf(digits, sizeof digits, "%lld", (long long)read.count_max)});
    append_arguments(out, request, read.streams_at, request->count);
}

/* -- channels -------------------------------------------------------------------------------------------- */

bool may_be_reserved(Slice channel) {
    static const char PREFIX[] = "azimuth.";
    return channel.size >= sizeof PREFIX - 1 && memcmp(channel.data, PREFIX, sizeof PREFIX - 1) == 0;
}

/* -- all rules ------------------------------------------------------------------------------------------- */

HandoffReason check_translation(Front *front, Request *request) {
    const Slice *args = request->args;
    switch (request->spec->rule) {
    case RULE_SCRIPT:
        request->script = script_place(&front->scripts, request->spec, args[1]);
        request->writes = request->writes && request->script->writes;
        return request->script->spec != NULL ? REASON_NONE : REASON_SCRIPT;
    case RULE_XREADGROUP:
        return parse_xreadgroup(front, request).count_max > 0 ? REASON_NONE : REASON_EFFECTS;
    case RULE_SPOP:
        return request->count == 2 || slice_is(args[2], "1") ? REASON_NONE : REASON_EFFECTS;
    case RULE_JSON_PATH:
        if (request->count > 2 && (may_match_several(args[2]) || may_be_oversized(args[2]) || slice_is(args[2], "format")))
            return REASON_ARGUMENTS;
        return REASON_NONE;
    case RULE_JSON_READ:
        return may_read_oversized_path(request) ? REASON_ARGUMENTS : REASON_NONE;
    case RULE_JSON_UPDATE:
        return may_be_unsafe_update(request) ? REASON_ARGUMENTS : REASON_NONE;
    case RULE_VALKEY_JSON_STEP:
        return may_read_with_huge_step(request) ? REASON_ARGUMENTS : REASON_NONE;
    case RULE_VALKEY_JSON_SET:
        return may_be_unsafe_valkey_set(request) ? REASON_ARGUMENTS : REASON_NONE;
    case RULE_VALKEY_JSON_UPDATE:
        return may_be_unsafe_valkey_update(request) ? REASON_ARGUMENTS : REASON_NONE;
    case RULE_SPUBLISH:
        return may_be_reserved(args[1]) ? REASON_ARGUMENTS : REASON_NONE;
    default:
        return REASON_NONE;
    }
}

void translate(const Front *front, const Request *request, Batch *batch) {
    CommandRule rule = request->spec->rule;
    if (rule == RULE_SCRIPT)
        translate_script(request, batch);
    else if (rule == RULE_XREADGROUP)
        limit_xreadgroup(front, request, &batch->commands);
    else if (is_replaced_with_lua(request))
        replace_with_lua(request, &batch->commands);
    else
        append_slice(&batch->commands, request->bytes);
}
