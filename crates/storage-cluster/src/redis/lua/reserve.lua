-- Reserves packet ids. ARGV: identity, incarnation, epoch, range (first sequence number I6, first
-- id H, count H). Returns 1 if the range was added, and otherwise 0.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return 0 end
local first, _, count = unpack_at('<I6HH', ARGV[4])
if count == 0 then return 0 end
if not is_clearly_needed(m, first, count) and first + count <= lowest_unacked(m) then return 0 end
local insert_at = 1
for at = 1, #m.id_ranges, 10 do
  local start = unpack_at('<I6HH', m.id_ranges, at)
  if start == first then
    -- The range is already reserved. Write anyway, so that the caller's WAIT covers it.
    save(m)
    return 0
  end
  if start < first then insert_at = at + 10 end
end
m.id_ranges = sub(m.id_ranges, 1, insert_at - 1) .. ARGV[4] .. sub(m.id_ranges, insert_at)
m.final_term = ZERO
save(m)
return 1
