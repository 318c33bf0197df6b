-- Removes expired entries from the list of a full queue, and returns how many it removed.
-- `core.lua` explains the terms and the fields of `m`.
--
-- The search continues where the last call stopped, so it normally reads only the new entries. When
-- an entry that was already checked expires, the list is rescanned from its head. The next sequence
-- number to check (I6) and the time at which the next rescan is due (I6) are stored in
-- `last_sources`, under a key that no real partition has. Earlier versions of Sluice keep this
-- record unchanged, and the entries that they append are searched later.
local function remove_expired(m, limit, now)
  local key = string.rep('\255', 12)
  local never = 2 ^ 48 - 1
  local seq, due = m.base, never
  for at = 1, #m.last_sources, 24 do
    if sub(m.last_sources, at, at + 11) == key then
      seq, due = unpack_at('<I6I6', m.last_sources, at + 12)
      m.last_sources = sub(m.last_sources, 1, at - 1) .. sub(m.last_sources, at + 24)
      break
    end
  end
  if seq <= m.base then seq, due = m.base, never end

  -- Until a connection reports its final send position, it may send any entry with a packet id.
  -- A failover can make that report outdated, which is harmful only at QoS 2.
  local has_id = id_lookup(m)
  local function may_be_sent(entry)
    if seq < m.sent_below or is_received(entry) then return true end
    local qos = math.floor(string.byte(entry) / 2) % 4
    if m.final_term ~= ZERO and qos < 2 then return false end
    return has_id(seq)
  end

  -- A script blocks all other Redis clients. So a call reads about 512 KiB at most, and the next
  -- rescan is delayed by 1 ms for each entry in the queue, even if entries expire all the time.
  local budget, not_before, removed = 512 * 1024, now + m.depth, 0
  while budget > 0 do
    if seq >= m.next then
      if due >= now then break end
      seq, due = m.base, never
    end
    local entries = call('LRANGE', KEYS[2], seq - m.base, seq - m.base + 15)
    if #entries == 0 then break end
    for _, entry in ipairs(entries) do
      budget = budget - (entry == '' and 32 or 256 + #entry)
      if entry ~= '' then
        local expires_at = unpack_at('<I6', entry, 2)
        -- A removed entry leaves an empty string. Reads have to skip these strings, so their number
        -- is limited, too.
        if expires_at < now and not may_be_sent(entry) and count_empty(m) < 256 + limit then
          call('LSET', KEYS[2], seq - m.base, '')
          m.depth, removed = m.depth - 1, removed + 1
        else
          due = math.min(due, math.max(expires_at, not_before))
        end
      end
      seq = seq + 1
    end
  end
  m.last_sources = m.last_sources .. key .. pack('<I6I6', seq, due)
  if removed > 0 then trim_start(m) end
  return removed
end
