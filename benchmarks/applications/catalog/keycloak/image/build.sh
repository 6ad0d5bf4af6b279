mv /download /opt/keycloak
ln -s /usr/lib/jvm/java-17-openjdk-*/bin/java /usr/local/bin
rm -rf /opt/keycloak/bin/client /usr/lib/jvm/*/lib/{ct.sym,server/classes_nocoops.jsa}
add_user keycloak 1000 /opt/keycloak
# Keycloak needs a trust store, with any CA. Without /proc, Java does not find its own libraries.
java_home=$(echo /usr/lib/jvm/java-17-openjdk-*)
LD_LIBRARY_PATH=$java_home/lib "$java_home/bin/keytool" -importcert -noprompt -storetype JKS \
  -keystore /etc/ssl/certs/java/cacerts -storepass changeit \
  -file /usr/share/ca-certificates/mozilla/ISRG_Root_X1.crt
