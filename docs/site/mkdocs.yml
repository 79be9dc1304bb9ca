# Zensical's settings. docs/build_site.py adds the navigation.
site_name: CipherMQ
site_description: An end-to-end encrypted message queue for Python
use_directory_urls: false # so that links also work without a web server
extra_css: [site.css]
theme:
  custom_dir: theme
  font: false # the theme's fonts would come from another host
  favicon: icon.svg
  logo: icon.svg
  features: [content.code.copy, navigation.footer, navigation.path, search.highlight]
  palette:
    - { media: "(prefers-color-scheme)" } # keeps following the system after the first visit
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
validation:
  invalid_links: true
  invalid_link_anchors: true
# Only the syntax that GitHub renders too, and the same anchors.
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
