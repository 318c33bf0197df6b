-- Accesses the delivery state of an APPLICATION client: which messages it has received and
-- acknowledged. `core.lua` explains the terms and the field types.
-- KEYS[1] contains: version B, incarnation c8, epoch c8 (big endian), length H of the identity,
-- identity, state.
-- ARGV: identity, incarnation, epoch, operation (read, claim, write or remove), state. Returns -1
-- if a newer connection or another session has fenced the caller. Otherwise, read and claim return
-- the state, or 0 if there is none; write and remove return 0.
local pack, unpack, sub, call = struct.pack, struct.unpack, string.sub, redis.call
local identity, incarnation, epoch, operation = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local function newer(a, b)
  local a_high, a_low = unpack('>I4I4', a)
  local b_high, b_low = unpack('>I4I4', b)
  return a_high > b_high or (a_high == b_high and a_low > b_low)
end
local function save(state)
  call('SET', KEYS[1], pack('<Bc8c8H', 1, incarnation, epoch, #identity) .. identity .. state)
end
local stored, state = call('GET', KEYS[1]), nil
if stored then
  local version, stored_incarnation, stored_epoch, length, at = unpack('<Bc8c8H', stored)
  if version ~= 1 then error('SLUICE this state was written by a later version') end
  if sub(stored, at, at + length - 1) ~= identity then error('SLUICE two ids share this key') end
  local same = stored_incarnation == incarnation
  if operation == 'remove' then
    if same then call('DEL', KEYS[1]) end
    return 0
  end
  if operation ~= 'read' and newer(stored_epoch, epoch) then return -1 end
  if operation == 'write' and not same then return -1 end
  if same then state = sub(stored, at + length) end
end
if operation == 'write' then
  save(ARGV[5])
  return 0
end
if operation == 'claim' then save(state or '') end
if not state or state == '' then return 0 end
return state
