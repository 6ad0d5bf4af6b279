module.exports = {
  flowFile: "flows.json",
  editorTheme: { page: { title: "Home" } },
  externalModules: { palette: { allowInstall: false }, modules: { allowInstall: false } },
};
