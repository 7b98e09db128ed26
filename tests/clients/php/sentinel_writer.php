<?php
// A stock Predis or phpredis Sentinel client that reads a list's length and appends a number, in a loop. Like
// a web request, each step starts without connections. It prints each acknowledged number, and errors on
// standard error. It exits when its standard input closes.
//
// The options are `library`, `timeout` in seconds, and optionally `scheme`, `username` and `password`.

[$addresses, $key, $options] = array_map(fn($word) => json_decode($word, true), array_slice($argv, 1));
$options += ['scheme' => 'tcp', 'username' => null, 'password' => null];

function predis(array $addresses, array $options)
{
    require_once 'Predis/autoload.php';
    $common = ['scheme' => $options['scheme'], 'read_write_timeout' => $options['timeout']];
    $sentinels = array_map(fn($one) => ['host' => $one[0], 'port' => $one[1]] + $common, $addresses);
    return new Predis\Client($sentinels, [
        'replication' => 'sentinel',
        'service' => 'mymaster',
        'parameters' => $common + ['username' => $options['username'], 'password' => $options['password']],
    ]);
}

// phpredis leaves the discovery to the program.
function phpredis(array $addresses, array $options)
{
    ['scheme' => $scheme, 'timeout' => $timeout] = $options;
    foreach ($addresses as [$host, $port]) {
        $host = "$scheme://$host";
        try {
            $sentinel = version_compare(phpversion('redis'), '6', '<')
                ? new RedisSentinel($host, $port, $timeout, null, 0, $timeout)
                : new RedisSentinel(['host' => $host, 'port' => $port, 'readTimeout' => $timeout]);
            $master = $sentinel->getMasterAddrByName('mymaster');
        } catch (RedisException) {
            continue;
        }
        if ($master) {
            $client = new Redis();
            $client->connect("$scheme://$master[0]", (int) $master[1], $timeout, null, 0, $timeout);
            if ($options['password'] !== null) {
                $client->auth([$options['username'], $options['password']]);
            }
            return $client;
        }
    }
    throw new RuntimeException('no Sentinel knows the master');
}

stream_set_blocking(STDIN, false);
for ($number = 0; fread(STDIN, 1) === '' && !feof(STDIN); $number++) {
    try {
        $client = $options['library']($addresses, $options);
        if ($client->llen($key) === false || $client->rpush($key, $number) === false) {
            throw new RuntimeException($client->getLastError());
        }
        echo "$number\n";
    } catch (Exception $error) {
        fwrite(STDERR, get_class($error) . ": {$error->getMessage()}\n");
    }
    usleep(50_000);
}
