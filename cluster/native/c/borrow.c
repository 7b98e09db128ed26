/* Decides how much of a handed-off client's input Python borrows at a time (client.h).

   A run also has the data commands behind the one that needs Python. Otherwise a pipeline that mixes both
   kinds would wait for a commit at each change. Python's parser accepts input that is cut anywhere, so the
   end of a run only decides whether C can continue there. */

#include "front.h"

/* Parse the command at the start of `input` into `front->args`, as `command_length` does. The result includes
   an AZIMUTH.NEXT before the command, because the two must not be separated. */
static long numbered_command_length(Front *front, Slice input, int *count) {
    long first = command_length(input.data, input.size, front->args, ARGS_MAX, count);
    if (first <= 0 || !slice_is(front->args[0], "azimuth.next"))
        return first;
    long second =
        command_length(input.data + first, input.size - (size_t)first, front->args, ARGS_MAX, count);
    return second > 0 ? first + second : second;
}

/* Return the size of the whole commands among the first RUN_BYTES_MAX bytes. If more input follows, they end
   with their last EXEC, because a client cannot return to C inside a transaction. */
static size_t whole_commands_size(Front *front, Slice input) {
    size_t limit = input.size < RUN_BYTES_MAX ? input.size : RUN_BYTES_MAX, size = 0, until_exec = 0;
    int count;
    for (long length;
         (length = numbered_command_length(front, (Slice){input.data + size, limit - size}, &count)) > 0;) {
        size += (size_t)length;
        until_exec = slice_is(front->args[0], "exec") ? size : until_exec;
    }
    return size < input.size && until_exec > 0 ? until_exec : size;
}

/* Return the size of a run whose commands C cannot delimit. The run ends before the first line after
   RUN_BYTES_MAX bytes that may begin a command. */
static size_t unparsed_size(Slice input) {
    for (size_t at = RUN_BYTES_MAX; at < input.size; at++) {
        const char *star = memchr(input.data + at, '*', input.size - at);
        if (star == NULL)
            break;
        at = (size_t)(star - input.data);
        if (star[-1] == '\n')
            return at;
    }
    return input.size;
}

size_t client_run_size(Front *front, const Client *client, size_t size_max, bool is_inside_command) {
    INVARIANT(client->announced <= buffer_size(&client->input),
              "announced input stays until Python borrows it");
    Slice input = {buffer_start(&client->input), size_max < client->announced ? size_max : client->announced};
    size_t size = is_inside_command ? 0 : whole_commands_size(front, input);
    return size > 0 ? size : unparsed_size(input);
}

bool client_next_needs_python(Front *front, const Client *client) {
    int count;
    Slice input = buffer_slice(&client->input);
    input.size = input.size < RUN_BYTES_MAX ? input.size : RUN_BYTES_MAX;
    long length = numbered_command_length(front, input, &count);
    if (length == INCOMPLETE)
        return buffer_size(&client->input) > request_bytes_max(front);
    if (length == NOT_RESP || (size_t)length > request_bytes_max(front) || count > ARGS_MAX)
        return true;
    const CommandSpec *spec = table_find(&front->table, front->args, count);
    return spec == NULL || spec->kind == KIND_PYTHON;
}

void client_discard_announced(Client *client) {
    buffer_take(&client->input, client->announced);
    client->announced = 0;
}
