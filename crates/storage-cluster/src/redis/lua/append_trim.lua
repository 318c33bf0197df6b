-- The slow path of `append.lua`, whose local variables it uses. It runs if the queue is over its
-- limit, has early PUBRECs, or gets a large batch. `core.lua` explains the terms and the fields of
-- `m`.

-- After a failover, a PUBREC can arrive early, before its entry has been appended again. Set the
-- PUBREC bit of such entries now.
m.early_pubrecs = without_seqs(m.early_pubrecs, function(seq)
  if seq < first or seq >= m.next then return false end
  local at = 7 + skipped + seq - first
  ARGV[at] = with_received_bit(ARGV[at])
  return true
end)
local stored
-- Push in chunks, because Lua's `unpack` can return only a limited number of values.
for at = 7 + skipped, #ARGV, 1000 do
  stored = call('RPUSH', KEYS[2], unpack(ARGV, at, math.min(at + 999, #ARGV)))
end
-- Handle an eviction as `append.lua` does.
if stored < m.next - m.base then m.base, m.depth = m.next - stored, m.spilled + stored end
local dropped, expired = 0, 0
-- An entry that may be in flight counts as dropped only if it is never acknowledged.
local has_id, in_flight = id_lookup(m), {}
local function trimmed(seq)
  m.depth = m.depth - 1
  if has_id(seq) then
    in_flight[#in_flight + 1] = pack('<I6', seq)
  else
    dropped = dropped + 1
  end
end
if m.depth > limit then
  -- Keep the entries that were already sent, because their delivery resumes on the next connection.
  -- They are spilled, so that the list starts with an entry that may be removed.
  local sent = math.min(m.sent_below, m.next) - m.base
  if sent > 0 then
    for at, entry in ipairs(call('LRANGE', KEYS[2], 0, sent - 1)) do
      if entry ~= '' then
        call('HSET', KEYS[3], m.base + at - 1, entry)
        m.spilled = m.spilled + 1
      end
    end
    call('LTRIM', KEYS[2], sent, -1)
    m.base = m.base + sent
  end
  expired = remove_expired(m, limit, tonumber(ARGV[6]))
  -- Entries that were sent do not count towards the limit.
  if m.depth > limit then
    local unsent = {}
    for seq in spilled(m, m.sent_below) do unsent[#unsent + 1] = seq end
    limit = limit + m.spilled - #unsent
    for _, seq in ipairs(unsent) do
      if m.depth <= limit then break end
      if not is_received(call('HGET', KEYS[3], seq)) then
        call('HDEL', KEYS[3], seq)
        m.spilled = m.spilled - 1
        trimmed(seq)
      end
    end
  end
  -- Drop the oldest entries without a PUBREC. An entry with a PUBREC was sent, even if its node
  -- crashed before it reported that. Spill it, or the list could never be cut off behind it.
  local at, length = 0, m.next - m.base
  while m.depth > limit and at < length do
    for _, entry in ipairs(call('LRANGE', KEYS[2], at, at + math.min(m.depth - limit, 1000) - 1)) do
      if entry ~= '' then
        if is_received(entry) then
          call('HSET', KEYS[3], m.base + at, entry)
          m.spilled = m.spilled + 1
        else
          trimmed(m.base + at)
        end
      end
      at = at + 1
    end
  end
  if at > 0 then
    call('LTRIM', KEYS[2], at, -1)
    m.base = m.base + at
    -- Move the send position past the remaining spilled entries, so that the next append does not
    -- check them again.
    m.sent_below = math.max(m.sent_below, m.base)
  end
  trim_start(m)
end
if #in_flight > 0 then
  -- Remember at most 4096 trimmed entries (6 bytes each), and count older ones as dropped.
  local all = m.trimmed .. table.concat(in_flight)
  m.trimmed = sub(all, -6 * 4096)
  dropped = dropped + (#all - #m.trimmed) / 6
end
save(m)
return { first, skipped, m.depth, dropped, expired }
