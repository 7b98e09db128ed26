# Uses Action Cable's Redis adapter as a WebSocket server does; see test_subscribers.py.
#
# ruby action_cable.rb URL
#
# It broadcasts numbers to one channel, joins and leaves another all the time, and prints each number that it
# receives. The adapter ends the process if its subscriber's connection is closed. The program stops when its
# input ends, and prints "sent N" once it has received the last number.
require "logger"
require "active_support/all"
require "action_cable"
require "action_cable/subscription_adapter/redis"

class DirectLoop
  def post = yield
end

settings = Struct.new(:cable, :logger).new({ url: ARGV[0], timeout: 300, reconnect_attempts: 0 }, Logger.new(nil))
server = Struct.new(:config, :logger, :mutex, :event_loop).new(settings, settings.logger, Monitor.new, DirectLoop.new)
adapter = ActionCable::SubscriptionAdapter::Redis.new(server)
$stdout.sync = Thread.abort_on_exception = true
received, confirmed, ignore = -1, Queue.new, ->(_) {}

adapter.subscribe("lobby", ->(text) { puts text; received = text.to_i }, -> { confirmed << true })
confirmed.pop
Thread.new do
  loop do
    adapter.subscribe("room", ignore, -> { confirmed << true })
    confirmed.pop
    adapter.unsubscribe("room", ignore)
    sleep 0.01
  end
end
input, sent = Thread.new { $stdin.read }, 0
until input.join(0.01)
  adapter.broadcast("lobby", sent.to_s)
  sent += 1
end
sleep 0.01 until received == sent - 1
puts "sent #{sent}"
