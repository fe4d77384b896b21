// Everybody with a token, and every user of a node's socket.
@id("anyone")
permit (principal, action in Action::"public", resource);

@id("viewer")
permit (principal, action in Action::"read", resource)
when { principal in Role::"viewer" || principal.viewerOf.contains(resource.project) };

@id("operator")
permit (principal, action in Action::"write", resource)
when { principal in Role::"user" || principal.operatorOf.contains(resource.project) };

@id("project-admin")
permit (principal, action in Action::"manage", resource)
when { principal.adminOf.contains(resource.project) };

@id("admin")
permit (principal in Role::"admin", action, resource);
