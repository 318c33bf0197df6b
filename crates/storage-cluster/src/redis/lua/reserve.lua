-- Reserves packet ids. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, epoch, range (first sequence number I6, first id H, count H).
-- Returns 1 if the range was added, and otherwise 0.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return 0 end
local first, _, count = unpack_at('<I6HH', ARGV[4])
if count == 0 then return 0 end
if not is_clearly_needed(m, first, count) and first + count <= lowest_unacked(m) then return 0 end
-- The new range replaces those that it overlaps. Such ranges come from an earlier connection: if a
-- failover loses the current connection's epoch, the earlier connection can write again until that
-- epoch is restored.
local earlier_end, later_at = 0, 1
for at = 1, #m.id_ranges, 10 do
  if sub(m.id_ranges, at, at + 9) == ARGV[4] then
    -- The range is already reserved. Write anyway, so that the caller's WAIT covers it.
    save(m)
    return 0
  end
  local start, _, length = unpack_at('<I6HH', m.id_ranges, at)
  if start + length <= first then earlier_end = at + 9 end
  if start < first + count then later_at = at + 10 end
end
-- A reservation without an epoch is from a connection that has ended, so it must replace nothing.
if ARGV[3] == ZERO and later_at > earlier_end + 1 then return 0 end
-- Acknowledgements remove only the oldest ranges, so one spilled entry would keep all later ranges
-- in the queue. Remove the ranges whose entries are all acknowledged. This requires listing the
-- spilled entries, so skip it if there are more than 16 of them per range. A range has 10 bytes.
local earlier = sub(m.id_ranges, 1, earlier_end)
if m.spilled > 0 and m.spilled <= 16 * #earlier / 10 then
  local needed, spilled_seqs, index = {}, sorted_spilled(m, 0), 1
  for at = 1, #earlier, 10 do
    local start, _, length = unpack_at('<I6HH', earlier, at)
    local stop = start + length
    while (spilled_seqs[index] or start) < start do index = index + 1 end
    if stop > m.base or (spilled_seqs[index] or stop) < stop then
      needed[#needed + 1] = sub(earlier, at, at + 9)
    end
  end
  earlier = table.concat(needed)
end
m.id_ranges = earlier .. ARGV[4] .. sub(m.id_ranges, later_at)
m.final_term = ZERO
save(m)
return 1
