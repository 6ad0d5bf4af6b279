mv /download /opt/keycloak
ln -s /usr/lib/jvm/java-17-openjdk-*/bin/java /usr/local/bin
rm -rf /opt/keycloak/bin/client /usr/lib/jvm/*/lib/{ct.sym,server/classes_nocoops.jsa}
add_user keycloak 1000 /opt/keycloak
