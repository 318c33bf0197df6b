-- Prepares a queue for the replay of writes after a failover. Recreates the queue if it was lost.
-- If only its last entries were lost, advances it to the sequence number that the node expects.
-- `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, next sequence number, the full id if the identity is a hash (else
-- empty), and optionally 1 if the sequence number is an estimate. An estimate never advances an
-- existing queue. Returns the next sequence number, or 0 if the queue belongs to a newer session.
local m, next = load(true), tonumber(ARGV[3])
if m and m.incarnation ~= ARGV[2] then
  local low, high = unpack_at('<I4I4', ARGV[2])
  local stored_low, stored_high = unpack_at('<I4I4', m.incarnation)
  if stored_high > high or (stored_high == high and stored_low > low) then return 0 end
  call('DEL', KEYS[2], KEYS[3])
  m = nil
end
if not m then
  m = { incarnation = ARGV[2], epoch = ZERO, final_term = ZERO, next = next, base = next,
    sent_below = 0, depth = 0, spilled = 0, id = ARGV[1], last_sources = '', id_ranges = '',
    early_pubrecs = '', trimmed = '' }
  if ARGV[4] ~= '' then call('SET', KEYS[4], ARGV[4]) end
elseif m.next < next and ARGV[5] ~= '1' then
  spill(m)
  m.next, m.base = next, next
end
save(m)
return m.next
