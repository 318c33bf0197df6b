-- A token bucket with one or more windows, each of which allows a number of tokens per period. For
-- each window, KEYS[1] contains: tokens I8, time of the last refill I8. Field types are
-- `struct.pack` codes.
-- ARGV: tokens to take, unused tokens to put back, and then the capacity and the period (in
-- microseconds) of each window. Returns the number of tokens that were taken.
local now = redis.call('TIME')
now = now[1] * 1000000 + now[2]
local stored = redis.call('GET', KEYS[1]) or ''
local windows = (#ARGV - 2) / 2
-- If the number of windows has changed, start with a full bucket.
if #stored ~= windows * 16 then stored = '' end
local taken, tokens, filled = tonumber(ARGV[1]), {}, {}
for at = 1, windows do
  local capacity, period = tonumber(ARGV[1 + at * 2]), tonumber(ARGV[2 + at * 2])
  local left, since = capacity, now
  if stored ~= '' then
    left, since = struct.unpack('<I8I8', stored, at * 16 - 15)
    local fresh = math.floor(math.min(now - since, period) * capacity / period)
    if left + fresh >= capacity then
      left, since = capacity, now
    elseif fresh > 0 then
      left, since = left + fresh, since + math.floor(fresh * period / capacity)
    end
  end
  left = math.min(left + tonumber(ARGV[2]), capacity)
  tokens[at], filled[at] = left, math.min(since, now)
  taken = math.min(taken, left)
end
local value = ''
for at = 1, windows do
  value = value .. struct.pack('<I8I8', tokens[at] - taken, filled[at])
end
redis.call('SET', KEYS[1], value)
return taken
