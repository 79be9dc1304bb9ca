"""Exit with 0 if the server on the given port is ready. The slim Python image has no curl."""

import http.client
import sys

connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
connection.request("GET", "/health/ready")
response = connection.getresponse()
print(response.read().decode())
sys.exit(response.status != http.client.OK)
