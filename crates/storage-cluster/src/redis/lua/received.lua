-- Marks entries whose PUBREC has arrived. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, epoch, sequence numbers (I6). Returns 1, or 0 if there is no queue
-- or the caller is fenced.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return 0 end
local seqs, early, is_new = ARGV[4], {}, {}
for at = 1, #seqs, 6 do
  local seq = unpack_at('<I6', seqs, at)
  if seq >= m.next then
    -- The entry was lost in a failover, and a node will replay it.
    early[#early + 1], is_new[seq] = seq, true
  elseif seq >= m.base then
    local entry = call('LINDEX', KEYS[2], seq - m.base)
    -- The entry is missing if Redis has evicted the list.
    if entry and entry ~= '' and not is_received(entry) then
      call('LSET', KEYS[2], seq - m.base, with_received_bit(entry))
    end
  elseif m.spilled > 0 then
    local entry = call('HGET', KEYS[3], seq)
    if entry and not is_received(entry) then
      call('HSET', KEYS[3], seq, with_received_bit(entry))
    end
  end
end
if #early > 0 then
  for at = 1, #m.early_pubrecs, 6 do is_new[unpack_at('<I6', m.early_pubrecs, at)] = nil end
  local parts = { m.early_pubrecs }
  for _, seq in ipairs(early) do
    if is_new[seq] then parts[#parts + 1], is_new[seq] = pack('<I6', seq), nil end
  end
  -- A client has at most 65 535 messages in flight.
  m.early_pubrecs = sub(table.concat(parts), 1, 6 * 65535)
end
-- Write even if nothing has changed: the caller's WAIT covers only the writes that were made on the
-- same Redis connection.
save(m)
return 1
