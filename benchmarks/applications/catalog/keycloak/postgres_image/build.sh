add_user postgres 999 /var/lib/postgresql /var/lib/postgresql/data /var/run/postgresql
ln -s /usr/lib/postgresql/15/bin/* /usr/local/bin
# The JIT compiler is optional, and half of the image.
rm -rf /usr/lib/postgresql/15/lib/{bitcode,llvmjit*} /usr/lib/*/lib{LLVM,z3}*
echo "listen_addresses = '*'" >>/usr/share/postgresql/15/postgresql.conf.sample
