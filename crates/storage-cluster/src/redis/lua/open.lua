-- Opens a queue for a new connection. Creates the queue if it is missing or belongs to another
-- session. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, epoch, the master's term, the full id if the identity is a hash
-- (else empty), whether nodes may still replay writes after a failover. Returns { 0 } if the caller
-- is fenced. Otherwise, returns in this order:
--   the constant 1, how many entries of an earlier session were deleted;
--   how many entries were trimmed in flight and never acknowledged (they now count as dropped);
--   `m.next`, the sequence number below which entries may have been sent, depth;
--   whether the last connection reported its final send position in this term;
--   the reserved packet ids, and the send position that was last reported.
local m = load(true)
local epoch, term, deleted = ARGV[3], ARGV[4], 0
if m and fenced(m, epoch) then return { 0 } end
if not m or m.incarnation ~= ARGV[2] then
  if m then
    deleted = m.depth + #m.trimmed / 6
    call('DEL', KEYS[2], KEYS[3])
  end
  m = { incarnation = ARGV[2], epoch = epoch, final_term = ZERO, next = 1, base = 1,
    sent_below = 0, depth = 0, spilled = 0, id = ARGV[1], last_sources = '', id_ranges = '',
    early_pubrecs = '', trimmed = '' }
  if ARGV[5] ~= '' then call('SET', KEYS[4], ARGV[5]) end
end
local lost = #m.trimmed / 6
local is_final = m.final_term == term
-- Keep only the ranges of packet ids that unacknowledged or future entries need.
local needed, reserved, spilled_seqs, index = {}, 0, sorted_spilled(m, 0), 1
for at = 1, #m.id_ranges, 10 do
  local start, _, count = unpack_at('<I6HH', m.id_ranges, at)
  local stop = start + count
  reserved = math.max(reserved, stop)
  while (spilled_seqs[index] or start) < start do index = index + 1 end
  local is_needed = stop > m.next or (spilled_seqs[index] or stop) < stop
  local from, to = math.max(start, m.base), math.min(stop, m.next)
  if not is_needed and from < to then
    is_needed = count_empty(m) == 0
    if not is_needed then
      for _, entry in ipairs(call('LRANGE', KEYS[2], from - m.base, to - m.base - 1)) do
        if entry ~= '' then is_needed = true break end
      end
    end
  end
  if is_needed then needed[#needed + 1] = sub(m.id_ranges, at, at + 9) end
end
local id_ranges = table.concat(needed)
-- Normally, no entry at or above `m.next` was sent. After a failover, however, a node may still
-- replay lost entries with those numbers, and they may have been sent.
if ARGV[6] ~= '1' then reserved = math.min(reserved, m.next) end
local sent = m.sent_below
if not is_final then sent = math.max(sent, reserved) end
-- From now on, the connection may send any entry that has a reserved packet id.
m.id_ranges, m.trimmed, m.final_term = id_ranges, '', ZERO
save(m)
return { 1, deleted, lost, m.next, sent, m.depth, is_final and 1 or 0, id_ranges, m.sent_below }
