-- Returns two lists of commands that Sluice needs: those that the user may not run on KEYS[1], and
-- those that the server does not know. It runs none of them. Redis 6 cannot check this.
if not redis.acl_check_cmd then return { {}, {} } end

local key = KEYS[1]
local commands = {
  { 'time' },
  { 'del', key }, { 'exists', key }, { 'expire', key, '0' },
  { 'get', key }, { 'incr', key }, { 'set', key, '' },
  { 'hdel', key, '' }, { 'hgetall', key }, { 'hlen', key }, { 'hmget', key, '' },
  { 'hscan', key, '0' }, { 'hset', key, '', '' }, { 'hvals', key },
  { 'sadd', key, '' }, { 'smembers', key }, { 'srem', key, '' },
  { 'xadd', key, '*', '', '' }, { 'xrange', key, '-', '+' },
}
local denied, unknown = {}, {}
for _, command in ipairs(commands) do
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
  if not is_known then
    table.insert(unknown, command[1])
  elseif not is_allowed then
    table.insert(denied, command[1])
  end
end
return { denied, unknown }
