#!/usr/bin/env bash
# Issues a server certificate from a test CA.
#
#   tests/certificate.sh FOLDER DNS:name,IP:address,...
#
# Writes cert.pem and key.pem. A client trusts them with SSL_CERT_FILE=FOLDER/ca.pem, and Chromium with HOME=FOLDER.
# A second call renews the certificate and keeps the CA. DAYS sets the lifetime, which is 2 by default.
set -euo pipefail
cd "$1"
new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days "${DAYS:-2}")
if [ ! -f ca.pem ]; then
  "${new[@]}" -subj /CN=test-authority -keyout ca.key -out ca.pem -addext keyUsage=critical,keyCertSign
  mkdir -p .pki/nssdb
  certutil -d sql:.pki/nssdb -N --empty-password
  certutil -d sql:.pki/nssdb -A -n test-authority -t C,, -i ca.pem
fi
"${new[@]}" -subj /CN=test-node -CA ca.pem -CAkey ca.key -keyout key.pem -out cert.pem \
  -addext "subjectAltName=$2" -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth
