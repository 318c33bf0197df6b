-- Marks entries whose PUBREC has arrived. ARGV: identity, incarnation, epoch, sequence numbers
-- (I6). Returns 1, or 0 if there is no queue or the caller is fenced.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return 0 end
local seqs = ARGV[4]
for at = 1, #seqs, 6 do
  local seq = unpack_at('<I6', seqs, at)
  if seq >= m.next then
    -- The entry was lost in a failover, and a node will replay it. A client has at most 65 535
    -- messages in flight.
    if not find(m.early_pubrecs, seq) and #m.early_pubrecs < 6 * 65535 then
      m.early_pubrecs = m.early_pubrecs .. sub(seqs, at, at + 5)
    end
  elseif seq >= m.base then
    local entry = call('LINDEX', KEYS[2], seq - m.base)
    if entry ~= '' and not is_received(entry) then
      call('LSET', KEYS[2], seq - m.base, with_received_bit(entry))
    end
  elseif m.parked > 0 then
    local entry = call('HGET', KEYS[3], seq)
    if entry and not is_received(entry) then
      call('HSET', KEYS[3], seq, with_received_bit(entry))
    end
  end
end
-- Write even if nothing has changed: WAIT covers only the writes of its own connection.
save(m)
return 1
