-- Reads a page of entries. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, epoch, the sequence number after which to read, maximum number of
-- messages, approximate maximum size in bytes.
-- Returns, in this order:
--   `m.next`, depth, the number of dropped entries, the number of spilled entries in this page;
--   the sequence number and content of each of these spilled entries;
--   unless the spilled entries have overflowed the page: a sequence number, and the entries of the
--   list from there on (an empty string for each removed entry).
-- Returns 0 if there is no queue or the caller is fenced. The slow path continues in
-- `read_spilled.lua`.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return 0 end
-- If the stored epoch is older, Redis has lost this connection's epoch in a failover. Store it
-- again, to fence earlier connections.
if m.has_new_epoch then save(m) end
local after, max_messages, max_bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local reply, n, size = { m.next, m.depth, 0, 0 }, 0, 0
local function full(entry)
  size = size + #entry
  return n > 0 and (n >= max_messages or size > max_bytes)
end
-- Adds the entries of the list.
local function read_list()
  local at = math.max(after + 1 - m.base, 0)
  reply[#reply + 1] = m.base + at
  -- An entry may be large. So fetch one first, and then as many as are likely to fit.
  local length, step = m.next - m.base, 1
  while at < length and (n == 0 or (n < max_messages and size < max_bytes)) do
    local out, before = #reply, n
    for _, entry in ipairs(call('LRANGE', KEYS[2], at, at + step - 1)) do
      if entry ~= '' then
        if full(entry) then return reply end
        n = n + 1
      end
      out = out + 1
      reply[out] = entry
    end
    at = at + step
    step = math.min(n > before and math.ceil((max_bytes - size) * n / size) or 2 * step, 32)
  end
  return reply
end
if m.spilled == 0 and #m.trimmed == 0 then return read_list() end
