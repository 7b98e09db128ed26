"""A library of Lua functions for the tests of scripts."""

LIBRARY = b"""#!lua name=lib
local register = redis.register_function
register('where', function(keys, args) redis.setresp(args[1]) return server.call('INFO', 'cluster') end)
register{function_name = 'alone', flags = {'no-writes', 'no-cluster'}, callback = function() return 7 end}
"""
