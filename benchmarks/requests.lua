-- Sends the requests of a file in turn and prints one JSON line at the end.
--
-- wrk -s requests.lua URL -- FILE: one "name: value" header per line of FILE, an empty line, and one request per line:
-- method, path and body. Requests are encoded once, so that the script costs less than the server it measures.
--
-- The first UNIQUE in a request's path or body is replaced by a value that never repeats: a second argument, and a counter.

local encoded, after_unique, position, sent, run = {}, {}, 0, 0, ""

-- Always of the same length, because a body's length is in its head.
local function unique()
   return string.format("%s%09d", run, sent)
end

function init(args)
   run = args[2] or ""
   local lines, headers = io.lines(args[1]), {}
   for line in lines do
      if line == "" then break end
      headers[#headers + 1] = line .. "\r\n"
   end
   for line in lines do
      local method, path, body = line:match("^(%S+) (%S+) (.*)$")
      -- Not wrk.format, whose order of headers may differ from run to run. A real client keeps one order.
      local text = method .. " " .. path .. " HTTP/1.1\r\nHost: " .. wrk.headers["Host"] .. "\r\n" .. table.concat(headers)
      if method == "GET" then
         text = text .. "\r\n"
      else
         text = text .. "Content-Length: " .. #body:gsub("UNIQUE", unique(), 1) .. "\r\n\r\n" .. body
      end
      if text:find("UNIQUE", 1, true) then
         text, after_unique[#encoded + 1] = text:match("^(.-)UNIQUE(.*)$")
      end
      encoded[#encoded + 1] = text
   end
end

function request()
   position = position % #encoded + 1
   if after_unique[position] then
      sent = sent + 1
      return encoded[position] .. unique() .. after_unique[position]
   end
   return encoded[position]
end

function done(summary, latency, requests)
   local errors = summary.errors
   io.write(string.format(
      '\nRESULT {"requests":%d,"duration_us":%d,"bytes":%d,"p99_us":%d,'
         .. '"failed":%d,"not_2xx":%d}\n',
      summary.requests, summary.duration, summary.bytes,
      latency:percentile(99),
      errors.connect + errors.read + errors.write + errors.timeout, errors.status))
end
